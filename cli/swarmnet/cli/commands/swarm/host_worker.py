"""`--with-worker`: joining this host's worker to the swarm of this host's manager."""

import shlex
import time
from contextlib import closing, suppress
from typing import Final

import click

from swarmnet.api.v1 import control_pb2, local_pb2
from swarmnet.cli.connection.daemons import Daemon, find_daemon
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import echo
from swarmnet.core.errors import Cause, FailedPrecondition, SwarmnetError
from swarmnet.core.limits import BOOTSTRAP_PORT
from swarmnet.core.text import hostport

_REPORT_TIMEOUT_S: Final = 15.0
_POLL_S: Final = 0.05

with_worker_option = click.option(
    "--with-worker", is_flag=True, help="Also join this host's swarmnet-worker, so that the host runs tasks."
)


def find_idle_worker(session: Session, alternative: str) -> Daemon:
    """Return this host's worker. If it cannot join a swarm, raise an error that offers `alternative`."""
    try:
        worker = find_daemon(session.run_dir, "worker")
        info = worker.call(lambda local: local.GetInfo, local_pb2.GetInfoRequest())
    except SwarmnetError as error:
        error.hint = f"{error.hint}\nNothing was changed. Start swarmnet-worker, or {alternative}.".lstrip()
        raise
    if info.cluster_store:
        raise FailedPrecondition(
            "cannot use --with-worker: this host's worker uses a cluster store",
            hint=f"Restart swarmnet-worker without --cluster-store, or {alternative}.",
        )
    if info.cluster_id and (manager := _active_manager(session)) and manager.cluster_id == info.cluster_id:
        raise FailedPrecondition(
            "this host's manager and worker are already part of a swarm",
            hint="Run `swarmnet node ls` to see its nodes.",
        ).with_details(cause=Cause.ALREADY_MEMBER)
    if info.node_id or info.state == "pending":
        raise FailedPrecondition(
            "cannot use --with-worker: this host's worker is already part of a swarm",
            hint=f"To keep it there, {alternative}. Otherwise run `swarmnet swarm leave --worker` first, "
            "which stops its tasks.",
        ).with_details(cause=Cause.ALREADY_MEMBER)
    return worker


def _active_manager(session: Session) -> local_pb2.LocalInfo | None:
    """Return the state of this host's manager if it is in a swarm."""
    with suppress(SwarmnetError):
        manager = find_daemon(session.run_dir, "manager")
        info = manager.call(lambda local: local.GetInfo, local_pb2.GetInfoRequest())
        return info if info.state == "active" else None
    return None


def join_worker_alone(
    session: Session, worker: Daemon, refused: local_pb2.InitRequest | local_pb2.JoinRequest
) -> bool:
    """Join the worker if the manager refused a request because it is in a swarm. Report whether it is."""
    if (manager := _active_manager(session)) is None:
        return False
    with closing(session.local()) as local:
        tokens = local.manager.GetJoinTokens(control_pb2.GetJoinTokensRequest())
        if isinstance(refused, local_pb2.JoinRequest):
            addresses = list(refused.addresses)
            conflict = "" if refused.token == tokens.manager else "which has another manager token"
            otherwise = "To join another swarm, this manager must first leave its own."
        else:
            addresses = [tokens.manager_address]
            conflict = "so the options for a new one do not apply" if refused.ListFields() else ""
            otherwise = "For its settings, see `swarmnet swarm update --help`."
        if conflict:
            raise FailedPrecondition(
                f"this host's manager is already part of a swarm, {conflict}",
                hint=f"To add the worker to that swarm, run `swarmnet swarm init --with-worker`. {otherwise}",
            ).with_details(cause=Cause.ALREADY_MEMBER)
        echo(f"This host's manager ({manager.node_id}) is already part of a swarm.")
        join_worker(local, worker, manager.node_id, *addresses)
    return True


def join_worker(local: Session, worker: Daemon, manager_id: str, address: str, *others: str) -> None:
    """Join the worker to the swarm of this host's manager. An error says how to finish.

    It first tries the addresses by which the manager joined, so that both choose the same network.
    """
    given = [hostport.with_port(each, BOOTSTRAP_PORT) for each in (address, *others)]
    try:
        tokens = local.manager.GetJoinTokens(control_pb2.GetJoinTokensRequest())
        address = tokens.manager_address
        request = local_pb2.JoinRequest(token=tokens.worker, addresses=list(dict.fromkeys([*given, address])))
        joined = worker.call(lambda daemon: daemon.Join, request)
    except SwarmnetError as error:
        error.message = f"this host's manager is in the swarm, but its worker failed to join: {error.message}"
        error.hint = (
            f"{error.hint}\nUnless `swarmnet info --worker` shows that it has joined since, finish with:\n"
            "    swarmnet swarm join-token -q worker | "
            f"swarmnet swarm join --worker --token - {shlex.quote(address)}"
        ).lstrip()
        raise
    echo(f"This host's worker ({joined.node_id}) joined the swarm.")
    _await_pairing(local, joined.node_id, manager_id)


def await_own_worker(session: Session, cluster_id: str, manager_id: str) -> None:
    """Wait until this host's name means its worker again, if it has one in the restored swarm."""
    with suppress(SwarmnetError):  # the host has no worker, or the backup lacks it
        worker = find_daemon(session.run_dir, "worker")
        info = worker.call(lambda daemon: daemon.GetInfo, local_pb2.GetInfoRequest())
        if info.node_id and info.cluster_id == cluster_id:
            with closing(session.local()) as local:
                local.manager.GetNode(control_pb2.GetRequest(ref=info.node_id))
                _await_pairing(local, info.node_id, manager_id)


def _await_pairing(local: Session, worker_id: str, manager_id: str) -> None:
    if why := _wait_for_report(local, worker_id, manager_id):
        echo(f"Warning: node commands may need the worker's ID for now: {why}", err=True)


def _wait_for_report(local: Session, worker_id: str, manager_id: str) -> str:
    """Wait until the swarm knows that the two nodes share a host. Return why not, or an empty string."""
    deadline, request = time.monotonic() + _REPORT_TIMEOUT_S, control_pb2.GetRequest(ref=worker_id)
    try:
        while local.manager.GetNode(request).node.host_manager_id != manager_id:
            if time.monotonic() > deadline:
                return "the manager has not reported the worker on its host"
            time.sleep(_POLL_S)
    except SwarmnetError as error:
        return error.message
    return ""
