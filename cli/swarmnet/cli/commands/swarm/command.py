"""`swarmnet swarm`: init, join, reconnect, leave, update, unlock, ca, credentials, backup, restore."""

import shlex
import sys
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from swarmnet.api.v1 import control_pb2, local_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.swarm import backup
from swarmnet.cli.commands.swarm.ca import ca
from swarmnet.cli.commands.swarm.credentials import credentials
from swarmnet.cli.commands.swarm.host_worker import (
    find_idle_worker,
    join_worker,
    join_worker_alone,
    with_worker_option,
)
from swarmnet.cli.commands.swarm.key_files import find_key, read_key
from swarmnet.cli.commands.swarm.lock import (
    autolock_option,
    fetch_unlock_key,
    print_unlock_key,
    unlock,
    unlock_key,
    warn_of_earlier_backups,
)
from swarmnet.cli.connection.daemons import Kind, find_daemon, running_daemons
from swarmnet.cli.connection.session import Session
from swarmnet.cli.doctor.beside_docker import warn_of_conflicts
from swarmnet.cli.output.durations import duration_option
from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing.arguments import FILE, parse_count, read_text
from swarmnet.cli.parsing.groups import CommandGroup
from swarmnet.core.errors import Cause, FailedPrecondition, InvalidArgument
from swarmnet.core.network.datapath.ports import check_vxlan_port

if TYPE_CHECKING:
    from google.protobuf.duration_pb2 import Duration

_F = TypeVar("_F", bound=Callable[..., Any])
_ROLES: Final = {"worker": types.ROLE_WORKER, "manager": types.ROLE_MANAGER}
_NO_WORKER: Final = (
    "Managers run no tasks. To run tasks on this host, start swarmnet-worker and run\n"
    "'swarmnet swarm init --with-worker'."
)


def _time(flag: str, what: str, default: str) -> tuple[Callable[[_F], _F], Callable[[_F], _F]]:
    """Return a duration option in two forms: for `init`, showing its default, and for `update`."""
    defaults = (f" [default: {default}]", "")
    first, second = (
        click.option(flag, callback=duration_option, metavar="TIME", help=what + each) for each in defaults
    )
    return first, second


_rotation_period = _time("--key-rotation-period", "Interval between key rotations: 1m to 30d.", "12h")
_rotation_deadline = _time(
    "--key-rotation-deadline", "Skip nodes that delay a rotation by this long: 10s to 1h.", "5m"
)
_cert_expiry = _time("--cert-expiry", "Validity period of node certificates: 1h to 3650d.", "2160h")
_encrypt_by_default = click.option("--encrypt-by-default/--no-encrypt-by-default", default=None,
                                   help="Encrypt new networks unless they opt out.")  # fmt: skip
_daemon_options = (
    click.option("--manager", "kind", flag_value="manager", help="Apply to this host's swarmnet-manager."),
    click.option("--worker", "kind", flag_value="worker", help="Apply to this host's swarmnet-worker."),
)


@click.group(cls=CommandGroup)
def swarm() -> None:
    """Manage the swarm."""


swarm.add_command(backup.backup)
swarm.add_command(backup.restore)
swarm.add_command(ca)
swarm.add_command(unlock)
swarm.add_command(unlock_key)
swarm.add_command(credentials)


@swarm.command()
@with_worker_option
@_rotation_period[0]
@_rotation_deadline[0]
@_cert_expiry[0]
@_encrypt_by_default
@click.option("--default-addr-pool", "pools", multiple=True, metavar="CIDR",
              help="Address pool for network subnets.  [default: 10.0.0.0/8]")  # fmt: skip
@click.option("--default-addr-pool-mask-length", "prefix", default="0", metavar="BITS",
              help="Prefix length of subnets from the pool.  [default: 24]")  # fmt: skip
@click.option("--data-path-port", default="0", metavar="PORT",
              help="UDP port of unencrypted networks, from 1024 to 49151.  [default: 4789]")  # fmt: skip
@autolock_option
@click.option("--force-new-cluster", is_flag=True, help="Recover from a permanent loss of quorum.")
@click.pass_obj
def init(
    session: Session,
    *,
    key_rotation_period: Duration | None,
    key_rotation_deadline: Duration | None,
    cert_expiry: Duration | None,
    encrypt_by_default: bool | None,
    pools: tuple[str, ...],
    prefix: str,
    data_path_port: str,
    autolock: bool | None,
    force_new_cluster: bool,
    with_worker: bool,
) -> None:
    """Initialize a swarm, with this host's swarmnet-manager as its first manager.

    Managers run no tasks. With --with-worker, this host's swarmnet-worker joins the new swarm and runs them.
    If the manager is already in a swarm, the worker joins that one.

    With --force-new-cluster, a manager whose swarm has permanently lost its quorum becomes the only manager,
    keeping its current state. Use it once, on the manager with the latest log entry (see `swarmnet raft
    status`).

    With --autolock, a restarted manager must be unlocked with `swarm unlock` and the printed key.

    \b
    Example:
      swarmnet swarm init --with-worker
      swarmnet swarm init --autolock
    """
    if with_worker and force_new_cluster:
        raise InvalidArgument(
            "conflicting options: --with-worker and --force-new-cluster",
            hint="Omit --with-worker: a recovered swarm keeps its workers.",
        )
    check_vxlan_port(port := parse_count(data_path_port, "--data-path-port"))
    request = local_pb2.InitRequest(
        key_rotation_period=key_rotation_period,
        key_rotation_deadline=key_rotation_deadline,
        certificate_lifetime=cert_expiry,
        encrypt_by_default=encrypt_by_default,
        address_pools=pools,
        data_path_port=port,
        subnet_prefix_length=parse_count(prefix, "--default-addr-pool-mask-length"),
        autolock=bool(autolock),
        force_new_cluster=force_new_cluster,
    )
    manager = find_daemon(session.run_dir, "manager")
    worker = find_idle_worker(session, "omit --with-worker") if with_worker else None
    try:
        answer = manager.call(lambda daemon: daemon.Init, request)
    except FailedPrecondition:
        if worker is None or not join_worker_alone(session, worker, request):
            raise
        warn_of_conflicts(session.run_dir)
        return
    if force_new_cluster:
        _print_recovered(answer)
        return
    echo(f"Swarm initialized: current node ({answer.node_id}) is now a manager.\n")
    _print_join("worker", answer.worker_token, answer.address)
    echo(
        "To add a manager to this swarm, run 'swarmnet swarm join-token manager' and follow the instructions."
    )
    with closing(session.local()) as local:
        if autolock:  # first, so that a failed join cannot hide the key
            echo()
            print_unlock_key(fetch_unlock_key(local))
        warn_of_conflicts(session.run_dir, port)  # likewise, and while the swarm is still easy to leave
        if worker is None:
            echo(f"\n{_NO_WORKER}", err=True)
        else:
            echo()
            join_worker(local, worker, answer.node_id, answer.address)


def _print_recovered(answer: local_pb2.InitResponse) -> None:
    recovered = answer.recovered
    tail = recovered.last_index - recovered.committed_index
    echo(
        f"Swarm recovered: current node ({answer.node_id}) is now its only manager.\n\n"
        f"It continued from Raft log entry {recovered.last_index}; the last entry known to be committed was "
        f"{recovered.committed_index}.\n"
        f"- Uncommitted entries that now take effect: {tail}.\n"
        "- Entries committed without this manager are lost, so the most recent changes may be "
        "missing.",
    )
    backup.print_removed_managers(recovered.removed, recovered.last_index)
    echo("\nTo add managers to this swarm, run 'swarmnet swarm join-token manager'.")


def _print_join(role: str, token: str, address: str) -> None:
    echo(
        f"To add a {role} to this swarm, run the following command:\n\n"
        f"    swarmnet swarm join --token {token} {shlex.quote(address)}\n"
    )


@swarm.command()
@click.argument("addresses", nargs=-1, required=True, metavar="HOST[:PORT]...")
@click.option("--token", default="", metavar="TOKEN", help="Join token from `swarm join-token`; - for stdin.")
@click.option(
    "--token-file",
    default="",
    metavar="FILE",
    type=FILE,
    help="Read the join token from a file; - for stdin.",
)
@_daemon_options[0]
@_daemon_options[1]
@with_worker_option
@click.pass_obj
def join(
    session: Session,
    *,
    addresses: tuple[str, ...],
    token: str,
    token_file: str,
    kind: Kind | None,
    with_worker: bool,
) -> None:
    """Join a swarm as a worker or manager. The token must match this host's daemon.

    On a host with both daemons, the token selects one. With a manager token, add --with-worker to join both.

    Unless its daemon has --advertise-addr, the node uses the address by which it reaches HOST. Give the
    manager's private address to keep tasks' traffic on a private network.

    The token is a secret. Use --token-file to hide it from other users, who can read command lines.

    \b
    Example:
      swarmnet swarm join --token-file token.txt 10.0.0.11:2378
    """
    if with_worker and kind == "worker":
        raise InvalidArgument(
            "conflicting options: --with-worker and --worker",
            hint="Use --with-worker and a manager token to join both daemons, or --worker for the worker.",
        )
    request = local_pb2.JoinRequest(token=_read_token(token, token_file), addresses=addresses)
    daemon = find_daemon(session.run_dir, "manager" if with_worker else kind, if_both="worker")
    worker = find_idle_worker(session, "use --manager instead of --with-worker") if with_worker else None
    try:
        answer = daemon.call(lambda local: local.Join, request)
    except FailedPrecondition:
        if worker is None or not join_worker_alone(session, worker, request):
            raise
        warn_of_conflicts(session.run_dir)
        return
    except InvalidArgument as error:
        may_choose = not (kind or with_worker) and len(running_daemons(session.run_dir)) > 1
        if not may_choose or error.details.get("cause") != Cause.TOKEN_ROLE:
            raise
        daemon = find_daemon(session.run_dir, "manager")
        answer = daemon.call(lambda local: local.Join, request)
        echo("To run tasks on this host too, repeat the command with --with-worker.", err=True)
    echo(f"This node joined a swarm as a {daemon.kind}.")
    if worker is not None:
        with closing(session.local()) as local:
            join_worker(local, worker, answer.node_id, *addresses)
    warn_of_conflicts(session.run_dir)


@swarm.command()
@click.argument("addresses", nargs=-1, required=True, metavar="HOST[:PORT]...")
@_daemon_options[0]
@_daemon_options[1]
@click.pass_obj
def reconnect(session: Session, addresses: tuple[str, ...], kind: Kind | None) -> None:
    """Give this host's daemon new manager addresses.

    A node that can reach one manager learns new addresses automatically. If all managers have moved, run this
    on one manager and then on the workers. Tasks and traffic are not interrupted, and the node stays in the
    swarm.

    PORT is the managers' API port, 2377 by default.

    \b
    Example:
      swarmnet swarm reconnect 192.0.2.21
    """
    request = local_pb2.ReconnectRequest(addresses=addresses)
    daemon = find_daemon(session.run_dir, kind)
    answer = daemon.call(lambda local: local.Reconnect, request)
    echo(f"This {daemon.kind} now also looks for managers at {', '.join(answer.answered)}.")


def _read_token(token: str, token_file: str) -> str:
    if bool(token) == bool(token_file):
        raise InvalidArgument(
            "exactly one join token is required",
            hint="Give --token TOKEN or --token-file FILE. "
            "To get it, run `swarmnet swarm join-token worker` on a manager.",
        )
    if "-" in {token, token_file}:
        return read_key(sys.stdin.buffer, "SWMTKN")
    if token:
        return token
    return find_key(read_text(token_file, f"the token file {token_file}").encode(), "SWMTKN")


@swarm.command("join-token")
@click.argument("role", type=click.Choice(list(_ROLES)))
@click.option("--rotate", is_flag=True, help="Rotate the token, invalidating the old one immediately.")
@click.option("-q", "--quiet", is_flag=True, help="Only display the token.")
@click.pass_obj
def join_token(session: Session, role: str, rotate: bool, quiet: bool) -> None:
    """Display or rotate the join token for workers or managers.

    \b
    Example:
      swarmnet swarm join-token worker
    """
    if rotate:
        request = control_pb2.RotateJoinTokenRequest(role=_ROLES[role])
        tokens = session.manager.RotateJoinToken(request)
    else:
        tokens = session.manager.GetJoinTokens(control_pb2.GetJoinTokensRequest())
    token = tokens.worker if role == "worker" else tokens.manager
    if quiet:
        echo(token)
        return
    if rotate:
        echo(f"Successfully rotated {role} join token.\n")
    _print_join(role, token, tokens.manager_address)


@swarm.command()
@click.option("-f", "--force", is_flag=True, help="Leave even if swarm state would be lost.")
@_daemon_options[0]
@_daemon_options[1]
@click.pass_obj
def leave(session: Session, force: bool, kind: Kind | None) -> None:
    """Leave the swarm. A worker stops its tasks and removes its networks.

    \b
    Example:
      swarmnet swarm leave
    """
    daemon = find_daemon(session.run_dir, kind)
    daemon.call(lambda local: local.Leave, local_pb2.LeaveRequest(force=force))
    echo("Node left the swarm.")


@swarm.command()
@_rotation_period[1]
@_rotation_deadline[1]
@_cert_expiry[1]
@_encrypt_by_default
@autolock_option
@click.option("--dispatcher-heartbeat", callback=duration_option, metavar="TIME",
              help="Worker heartbeat period; a worker is down after three missed heartbeats.")  # fmt: skip
@click.option("--reconnect-limit", callback=duration_option, metavar="TIME",
              help="How long workers keep their tasks after all managers have moved.")  # fmt: skip
@click.option(
    "--task-history-limit", default=None, metavar="N", help="Number of stopped tasks to retain per slot."
)
@click.pass_obj
def update(
    session: Session,
    *,
    key_rotation_period: Duration | None,
    key_rotation_deadline: Duration | None,
    cert_expiry: Duration | None,
    encrypt_by_default: bool | None,
    autolock: bool | None,
    dispatcher_heartbeat: Duration | None,
    reconnect_limit: Duration | None,
    task_history_limit: str | None,
) -> None:
    """Update the swarm's settings.

    A new certificate validity applies from each node's next renewal. A shorter key rotation period also
    applies to current keys; a longer one applies only to new keys.

    \b
    Example:
      swarmnet swarm update --key-rotation-period 6h
      swarmnet swarm update --autolock=false
    """
    request = control_pb2.UpdateClusterRequest(
        key_rotation_period=key_rotation_period,
        key_rotation_deadline=key_rotation_deadline,
        certificate_lifetime=cert_expiry,
        encrypt_by_default=encrypt_by_default,
        autolock=autolock,
        heartbeat_period=dispatcher_heartbeat,
        reconnect_limit=reconnect_limit,
    )
    if task_history_limit is not None:
        request.task_history = parse_count(task_history_limit, "--task-history-limit")
    if not request.ListFields():
        raise InvalidArgument(
            "nothing to update", hint="Give at least one option, for example --key-rotation-period 6h."
        )
    session.manager.UpdateCluster(request)
    echo("Swarm updated.")
    if autolock is not None:
        warn_of_earlier_backups()
    if autolock:
        echo()
        print_unlock_key(fetch_unlock_key(session))
