"""`swarmnet ps`: the tasks of the whole swarm."""

from __future__ import annotations

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.node_refs import resolve_filters
from swarmnet.cli.commands.service.show import print_tasks
from swarmnet.cli.commands.service.view import HISTORY_PREFIX, TASK_FILTERS, task_rows
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import list_options
from swarmnet.cli.parsing.filters import Filter
from swarmnet.cli.parsing.groups import DockerCommand


@click.command(cls=DockerCommand)
@click.option("-a", "--all", "everything", is_flag=True, help="Also show tasks that have stopped.")
@list_options("name, id, node, desired-state")
@click.pass_obj
def ps(session: Session, *, everything: bool, format_: str, quiet: bool, filters: tuple[str, ...],
       no_trunc: bool) -> None:  # fmt: skip
    """List the tasks of all services, sorted by node.

    \b
    Example:
      swarmnet ps --filter node=w1 --format '{{.Name}} {{.CurrentState}}'
    """
    matches = Filter(resolve_filters(session, filters), TASK_FILTERS)
    answer = session.manager.ListTasks(control_pb2.ListTasksRequest())
    nodes = session.manager.ListNodes(control_pb2.ListNodesRequest()).nodes
    tasks = [
        task
        for task in answer.tasks
        if not task.spec.mesh and (everything or task.state <= types.TASK_STATE_RUNNING)
    ]
    rows = [
        {**row, "Name": row["Name"].removeprefix(HISTORY_PREFIX)}
        for row in task_rows(tasks, {view.node.meta.id: view.node.hostname for view in nodes}, answer.hints)
    ]
    rows.sort(key=lambda row: (not row["Node"], row["Node"]))
    print_tasks(filter(matches, rows), format_, quiet=quiet, no_trunc=no_trunc)
