"""`swarmnet ps`: the tasks of the whole swarm, or of this node."""

import click

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.node_refs import resolve_filters
from swarmnet.cli.commands.service.show import print_tasks
from swarmnet.cli.commands.service.view import HISTORY_PREFIX, TASK_FILTERS, task_rows
from swarmnet.cli.commands.task_source import NodeTasks, local_option, task_source
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import echo, list_options
from swarmnet.cli.parsing.filters import Filter
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.orchestrator.task_display import desired_state, state_name
from swarmnet.core.orchestrator.tasks import is_ended, is_wanted


@click.command(cls=DockerCommand)
@click.option("-a", "--all", "everything", is_flag=True, help="Also show tasks that have stopped.")
@list_options("name, id, node, desired-state")
@local_option
@click.pass_obj
def ps(session: Session, *, everything: bool, format_: str, quiet: bool, filters: tuple[str, ...],
       no_trunc: bool, local: bool) -> None:  # fmt: skip
    """List the tasks of all services, sorted by node.

    On a worker's host without a manager, or with --local, only this node's tasks are listed.

    \b
    Example:
      swarmnet ps --filter node=w1 --format '{{.Name}} {{.CurrentState}}'
    """
    with task_source(session, local=local) as source:
        matches = Filter(resolve_filters(session, filters, lambda *_: source.own_node_id()), TASK_FILTERS)
        answer, hostnames = source.tasks(), source.hostnames()
    tasks = [
        task
        for task in answer.tasks
        if not task.spec.mesh and (everything or task.state <= types.TASK_STATE_RUNNING)
    ]
    rows = [
        {**row, "Name": row["Name"].removeprefix(HISTORY_PREFIX)}
        for row in task_rows(tasks, hostnames, answer.hints)
    ]
    # A worker may yet restart these, which the swarm's list would show as shut down.
    down = {
        e.meta.id: e for e in answer.tasks if isinstance(source, NodeTasks) and is_wanted(e) and is_ended(e)
    }
    for row in (each for each in rows if each["ID"] in down):
        task = down[row["ID"]]
        row["DesiredState"] = state_name(desired_state(task))
        row["Hint"] = "; ".join(filter(None, (task.message, row["Hint"])))
    rows.sort(key=lambda row: (not row["Node"], row["Node"]))
    print_tasks(filter(matches, rows), format_, quiet=quiet, no_trunc=no_trunc)
    if down and not everything:
        echo(f"Ended tasks are not shown ({len(down)}). Add --all to see them.", err=True)
