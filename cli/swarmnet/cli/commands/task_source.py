"""The source of the tasks for `ps`, `logs` and `exec`: the managers, or this host's worker."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, TypeAlias

import click

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput
from swarmnet.cli.commands.node_refs import SELF, worker_ref
from swarmnet.cli.connection.channels import connect_error, unreachable
from swarmnet.cli.connection.daemons import Daemon, find_daemon
from swarmnet.cli.connection.endpoint import Endpoint
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import echo
from swarmnet.client.failures import TimedOut
from swarmnet.core.errors import (
    FailedPrecondition,
    InvalidArgument,
    SwarmnetError,
    Unavailable,
)

local_option: Final = click.option(
    "--local",
    is_flag=True,
    help="Use only this node's tasks, through its worker.  [default on a host without a manager]",
)
_USE_LOCAL: Final = (
    "To reach only this node's tasks, without a manager, add --local after the command's name."
)


class SwarmTasks:
    """All tasks of the swarm, through the selected managers."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def tasks(self) -> control.ListTasksResponse:
        return self._session.manager.ListTasks(control.ListTasksRequest())

    def hostnames(self) -> dict[str, str]:
        nodes = self._session.manager.ListNodes(control.ListNodesRequest()).nodes
        return {view.node.meta.id: view.node.hostname for view in nodes}

    def own_node_id(self) -> str:
        return worker_ref(self._session, SELF)

    def logs(self, request: control.ServiceLogsRequest) -> Iterator[control.ServiceLogsPiece]:
        return self._session.manager.ServiceLogs(request)

    def execute(self, inputs: Iterator[ExecInput]) -> Iterator[ExecOutput]:
        return self._session.manager.ExecSession(inputs)

    def reconnect(self) -> None:
        self._session.manager.leave()


class NodeTasks:
    """This node's tasks, through its worker. Raises FailedPrecondition if the worker is in no swarm."""

    def __init__(self, worker: Daemon) -> None:
        from swarmnet.api.v1.local_pb2 import GetTaskHostRequest

        self._worker = worker
        self.host = worker.call_tasks(lambda stub: stub.GetTaskHost, GetTaskHostRequest())

    def tasks(self) -> control.ListTasksResponse:
        from swarmnet.api.v1.local_pb2 import ListOwnTasksRequest

        return self._worker.call_tasks(lambda stub: stub.ListOwnTasks, ListOwnTasksRequest())

    def hostnames(self) -> dict[str, str]:
        return {self.host.node_id: self.host.hostname}

    def own_node_id(self) -> str:
        return self.host.node_id

    def logs(self, request: control.ServiceLogsRequest) -> Iterator[control.ServiceLogsPiece]:
        return self._worker.stream_tasks(lambda stub: stub.Logs(request))

    def execute(self, inputs: Iterator[ExecInput]) -> Iterator[ExecOutput]:
        return self._worker.stream_tasks(lambda stub: stub.Exec(inputs))

    def reconnect(self) -> None:
        """Do nothing: every call has its own connection."""


TaskSource: TypeAlias = SwarmTasks | NodeTasks


@contextmanager
def task_source(session: Session, *, local: bool, announce: bool = True) -> Iterator[TaskSource]:
    """Yield the source that --local and this host's role select. A manager's health never changes it.

    With `announce`, say on stderr if the host's role has selected its worker.
    """
    if local:
        if session.has_manager_option:
            raise InvalidArgument(
                "conflicting options: --local cannot be used with --host or --context",
                hint="Omit --local, or run the command on the task's host.",
            )
        yield NodeTasks(find_daemon(session.run_dir, "worker"))
        return
    try:
        own = _worker_without_manager(session) if session.uses_local_daemon else None
        if own is None:
            yield SwarmTasks(session)
            return
    except (FailedPrecondition, Unavailable, TimedOut) as error:
        if session.local_run_dir and _would_local_help(session.run_dir, error):
            error.hint = f"{error.hint}\n{_USE_LOCAL}".strip()
        raise
    if announce:
        echo(f"Showing only the tasks of this node, {own.host.hostname}, which is not a manager.", err=True)
    yield own


def _worker_without_manager(session: Session) -> NodeTasks | None:
    """Return the worker's tasks if it is in a swarm and no manager on this host is.

    Raise Unavailable if the host's manager or only its worker is stopped, or if this user may not ask that.
    """
    manager, worker = (Endpoint(path=f"{session.run_dir}/{kind}.sock") for kind in ("manager", "worker"))
    refusal, absence = connect_error(worker), connect_error(manager)
    if isinstance(refusal, FileNotFoundError) and not os.path.exists(f"{session.run_dir}/worker.lock"):
        return None  # no worker has run here since the boot
    if absence is None and Daemon("manager", manager).read_state() != "inactive":
        return None
    if refusal is not None:
        if absence is None or isinstance(absence, FileNotFoundError):
            raise unreachable(str(worker), refusal, "worker")
        return None
    try:
        own = NodeTasks(Daemon("worker", worker))
    except FailedPrecondition:  # in no swarm
        return None
    if own.host.has_manager and absence is not None:
        raise unreachable(str(manager), absence)
    return None if own.host.has_manager else own


def _would_local_help(run_dir: str, error: SwarmnetError) -> bool:
    """Report whether this host's manager cannot serve, while its worker is in a swarm."""
    try:
        if isinstance(error, FailedPrecondition) and find_daemon(run_dir, "manager").read_state() == "active":
            return False  # it refused only this request
        NodeTasks(find_daemon(run_dir, "worker"))
    except SwarmnetError:
        return False
    return True
