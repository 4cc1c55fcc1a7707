"""`swarmnet service`: ls, ps and inspect."""

from collections.abc import Iterable

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.cli.commands.node_refs import resolve_filters
from swarmnet.cli.commands.service.view import (
    SERVICE_FILTERS,
    SERVICES,
    TASK_FILTERS,
    TASKS,
    hint_lines,
    service_row,
    task_rows,
    truncate_task,
)
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.durations import now_s
from swarmnet.cli.output.printing import (
    Row,
    check_pretty,
    collect_results,
    echo,
    exit_on_errors,
    inspect_each,
    inspect_format_option,
    list_options,
    pretty_option,
    print_pairs,
)
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.filters import Filter
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.orchestrator.failure_advice import logs_advice
from swarmnet.core.orchestrator.service_health import unresolved_crashes


def find_service(session: Session, ref: str) -> control_pb2.ServiceView:
    request = control_pb2.GetRequest(ref=ref)
    return session.manager.GetService(request)


@click.command(cls=DockerCommand)
@list_options("name, id, label, mode")
@click.pass_obj
def ls(session: Session, format_: str, quiet: bool, filters: tuple[str, ...], no_trunc: bool) -> None:
    """List services.

    \b
    Example:
      swarmnet service ls --filter name=web --format '{{.Name}} {{.Replicas}}'
    """
    matches = Filter(filters, SERVICE_FILTERS)
    request = control_pb2.ListRequest()
    answer = session.manager.ListServices(request)
    found = sorted(filter(matches, answer.services), key=lambda view: view.service.spec.name)
    SERVICES.print([service_row(view, no_trunc=no_trunc) for view in found], format_=format_, quiet=quiet)


@click.command(cls=DockerCommand)
@click.argument("services", nargs=-1, required=True, metavar="SERVICE...", shell_complete=names.services)
@list_options("name, id, node, desired-state")
@click.pass_obj
def ps(session: Session, *, services: tuple[str, ...], format_: str, quiet: bool, filters: tuple[str, ...],
       no_trunc: bool) -> None:  # fmt: skip
    """List the tasks of one or more services.

    \b
    Example:
      swarmnet service ps web --no-trunc
    """
    matches = Filter(resolve_filters(session, filters), TASK_FILTERS)
    requests = (control_pb2.ListTasksRequest(services=[ref]) for ref in services)
    answers, errors = collect_results(requests, session.manager.ListTasks)
    if answers:
        rows = list(filter(matches, fetch_task_rows(session, answers)))
        print_tasks(rows, format_, quiet=quiet, no_trunc=no_trunc)
    exit_on_errors(errors)


def print_tasks(rows: Iterable[Row], format_: str, *, quiet: bool, no_trunc: bool) -> None:
    shown = [row if no_trunc else truncate_task(row) for row in rows]
    TASKS.print(shown, format_=format_, quiet=quiet)
    if not format_ and not quiet:
        for line in hint_lines(shown):
            echo(line, err=True)


def fetch_task_rows(session: Session, answers: Iterable[control_pb2.ListTasksResponse]) -> list[Row]:
    """Return a table row for each distinct task in the responses."""
    nodes = session.manager.ListNodes(control_pb2.ListNodesRequest()).nodes
    hostnames = {view.node.meta.id: view.node.hostname for view in nodes}
    tasks = {task.meta.id: task for answer in answers for task in answer.tasks}
    hints = {task_id: hint for answer in answers for task_id, hint in answer.hints.items()}
    for task in unresolved_crashes(tasks.values(), now_s()):
        hints[task.meta.id] = ". ".join(filter(None, (hints.get(task.meta.id), logs_advice(task.spec.name))))
    return task_rows(tasks.values(), hostnames, hints)


@click.command(cls=DockerCommand)
@click.argument("services", nargs=-1, required=True, metavar="SERVICE...", shell_complete=names.services)
@pretty_option
@inspect_format_option
@click.pass_obj
def inspect(session: Session, services: tuple[str, ...], pretty: bool, format_: str) -> None:
    """Display detailed information on one or more services.

    \b
    Example:
      swarmnet service inspect --pretty web
    """
    from swarmnet.cli.commands.service.document import service_document, service_summary

    if not check_pretty(pretty, format_):
        inspect_each(services, lambda ref: service_document(find_service(session, ref)), format_)
        return
    views, errors = collect_results(services, lambda ref: find_service(session, ref))
    networks = session.manager.ListNetworks(control_pb2.ListRequest()).networks if views else ()
    names_by_id = {each.meta.id: each.name for each in networks}
    for view in views:
        print_pairs(service_summary(view, names_by_id))
        echo()
    exit_on_errors(errors)
