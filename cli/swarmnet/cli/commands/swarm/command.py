"""`swarmnet swarm`: init, join, reconnect, leave, update, unlock, ca, credentials, backup, restore."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from swarmnet.api.v1 import control_pb2, local_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.swarm import backup
from swarmnet.cli.commands.swarm.ca import ca
from swarmnet.cli.commands.swarm.clients import credentials
from swarmnet.cli.commands.swarm.lock import autolock_option, known_key, print_unlock_key, unlock, unlock_key
from swarmnet.cli.connection.daemons import Kind, find_daemon
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.durations import duration_option
from swarmnet.cli.output.output import say
from swarmnet.cli.parsing.arguments import FILE, parse_count, read_text
from swarmnet.cli.parsing.groups import Noun
from swarmnet.core.errors import InvalidArgument

if TYPE_CHECKING:
    from google.protobuf.duration_pb2 import Duration

_F = TypeVar("_F", bound=Callable[..., Any])
_ROLES: Final = {"worker": types.ROLE_WORKER, "manager": types.ROLE_MANAGER}


def _time(flag: str, what: str, default: str) -> tuple[Callable[[_F], _F], Callable[[_F], _F]]:
    """The option of `init`, and that of `update`, where what is not given stays as it is."""
    defaults = (f" [default: {default}]", "")
    first, second = (
        click.option(flag, callback=duration_option, metavar="TIME", help=what + each) for each in defaults
    )
    return first, second


_rotation_period = _time("--key-rotation-period", "How long a key is used: 1m to 30d.", "12h")
_rotation_deadline = _time("--key-rotation-deadline", "Fence nodes that are later: 10s to 1h.", "5m")
_cert_expiry = _time("--cert-expiry", "How long certificates of nodes last: 1h to 3650d.", "2160h")
_encrypt_by_default = click.option("--encrypt-by-default/--no-encrypt-by-default", default=None,
                                   help="Encrypt new networks unless they are told not to.")  # fmt: skip
_which = (
    click.option("--manager", "kind", flag_value="manager", help="This host's swarmnet-manager."),
    click.option("--worker", "kind", flag_value="worker", help="This host's swarmnet-worker."),
)


@click.group(cls=Noun)
def swarm() -> None:
    """Make, join and leave a swarm, back it up and restore it."""


swarm.add_command(backup.backup)
swarm.add_command(backup.restore)
swarm.add_command(ca)
swarm.add_command(unlock)
swarm.add_command(unlock_key)
swarm.add_command(credentials)


@swarm.command()
@_rotation_period[0]
@_rotation_deadline[0]
@_cert_expiry[0]
@_encrypt_by_default
@click.option("--default-addr-pool", "pools", multiple=True, metavar="CIDR",
              help="Take subnets for networks from here.  [default: 10.0.0.0/8]")  # fmt: skip
@click.option("--default-addr-pool-mask-length", "prefix", default="0", metavar="BITS",
              help="Prefix length of these subnets.  [default: 24]")  # fmt: skip
@autolock_option
@click.option("--force-new-cluster", is_flag=True, help="Go on alone after most managers were lost for good.")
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
    autolock: bool | None,
    force_new_cluster: bool,
) -> None:
    """Make a swarm, with this host's swarmnet-manager as its first manager.

    With --force-new-cluster, a manager of a swarm that lost its majority for good becomes its only manager,
    with the state that it has. Use it once, on the manager whose journal ends last: `swarmnet raft status`.

    With --autolock, a manager that was restarted needs the unlock key that is printed: `swarm unlock`.

    \b
    Example:
      swarmnet swarm init --autolock
    """
    request = local_pb2.InitRequest(
        key_rotation_period=key_rotation_period,
        key_rotation_deadline=key_rotation_deadline,
        certificate_lifetime=cert_expiry,
        encrypt_by_default=encrypt_by_default,
        address_pools=pools,
        subnet_prefix_length=parse_count(prefix, "--default-addr-pool-mask-length"),
        autolock=bool(autolock),
        force_new_cluster=force_new_cluster,
    )
    answer = find_daemon(session.run_dir, "manager").call(lambda daemon: daemon.Init, request)
    if force_new_cluster:
        _print_recovered(answer)
        return
    say(f"Swarm initialized: current node ({answer.node_id}) is now a manager.\n")
    _print_join("worker", answer.worker_token, answer.address)
    say(
        "To add a manager to this swarm, run 'swarmnet swarm join-token manager' and follow the instructions."
    )
    if autolock:
        say()
        print_unlock_key(known_key(session))


def _print_recovered(answer: local_pb2.InitResponse) -> None:
    recovered = answer.recovered
    tail = recovered.last_index - recovered.committed_index
    say(
        f"Swarm recovered: current node ({answer.node_id}) is now its only manager.\n\n"
        f"It went on from entry {recovered.last_index} of its journal; the managers had agreed on entry "
        f"{recovered.committed_index}, as far as it knew.\n"
        f"- Entries that were not known to be agreed on, and count now: {tail}.\n"
        "- Entries that the others had agreed on without this manager are lost: the last changes may be "
        "missing.",
    )
    backup.print_taken_out(recovered.removed, recovered.last_index)
    say("\nTo add managers to this swarm, run 'swarmnet swarm join-token manager'.")


def _print_join(role: str, token: str, address: str) -> None:
    say(
        f"To add a {role} to this swarm, run the following command:\n\n"
        f"    swarmnet swarm join --token {token} {address}\n"
    )


@swarm.command()
@click.argument("addresses", nargs=-1, required=True, metavar="HOST[:PORT]...")
@click.option("--token", default="", metavar="TOKEN", help="As `swarm join-token` prints it; - reads stdin.")
@click.option(
    "--token-file", default="", metavar="FILE", type=FILE, help="A file that holds it; - reads stdin."
)
@_which[0]
@_which[1]
@click.pass_obj
def join(
    session: Session, *, addresses: tuple[str, ...], token: str, token_file: str, kind: Kind | None
) -> None:
    """Join a swarm, as a worker or a manager: as the token and this host's daemon are.

    The token is a secret, and others on this host can read a command line: --token-file keeps it out.

    \b
    Example:
      swarmnet swarm join --token-file token.txt 10.0.0.11:2378
    """
    request = local_pb2.JoinRequest(token=_read_token(token, token_file), addresses=addresses)
    daemon = find_daemon(session.run_dir, kind)
    daemon.call(lambda local: local.Join, request)
    say(f"This node joined a swarm as a {daemon.kind}.")


@swarm.command()
@click.argument("addresses", nargs=-1, required=True, metavar="HOST[:PORT]...")
@_which[0]
@_which[1]
@click.pass_obj
def reconnect(session: Session, addresses: tuple[str, ...], kind: Kind | None) -> None:
    """Tell this host's daemon where managers are, when none is where it was.

    Who can reach one manager is told of new addresses by itself. When all managers have new ones, tell one of
    them where the others are, and then the workers. Tasks and traffic go on, and nothing is left or joined.

    The port is that of the managers' API: 2377, unless it was changed.

    \b
    Example:
      swarmnet swarm reconnect 192.0.2.21
    """
    request = local_pb2.ReconnectRequest(addresses=addresses)
    daemon = find_daemon(session.run_dir, kind)
    answer = daemon.call(lambda local: local.Reconnect, request)
    say(f"This {daemon.kind} looks for managers at {', '.join(answer.answered)}, too.")


def _read_token(token: str, token_file: str) -> str:
    if bool(token) == bool(token_file):
        raise InvalidArgument(
            "a join token is needed, once",
            hint="Give --token TOKEN or --token-file FILE. "
            "`swarmnet swarm join-token worker` prints it on a manager.",
        )
    if "-" in {token, token_file}:
        return sys.stdin.readline().strip()
    if token:
        return token
    return read_text(token_file, f"the token file {token_file}").strip()


@swarm.command("join-token")
@click.argument("role", type=click.Choice(list(_ROLES)))
@click.option("--rotate", is_flag=True, help="Make a new token; the old one stops working at once.")
@click.option("-q", "--quiet", is_flag=True, help="Print the token only.")
@click.pass_obj
def join_token(session: Session, role: str, rotate: bool, quiet: bool) -> None:
    """Print the command that joins a worker or a manager.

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
        say(token)
        return
    if rotate:
        say(f"Successfully rotated {role} join token.\n")
    _print_join(role, token, tokens.manager_address)


@swarm.command()
@click.option("-f", "--force", is_flag=True, help="Leave even if changes of the swarm are lost by it.")
@_which[0]
@_which[1]
@click.pass_obj
def leave(session: Session, force: bool, kind: Kind | None) -> None:
    """Leave the swarm: a worker stops its tasks and takes all its networks out of the kernel.

    \b
    Example:
      swarmnet swarm leave
    """
    daemon = find_daemon(session.run_dir, kind)
    daemon.call(lambda local: local.Leave, local_pb2.LeaveRequest(force=force))
    say("Node left the swarm.")


@swarm.command()
@_rotation_period[1]
@_rotation_deadline[1]
@_cert_expiry[1]
@_encrypt_by_default
@autolock_option
@click.option("--dispatcher-heartbeat", callback=duration_option, metavar="TIME",
              help="A worker that is silent for three times as long is down.")  # fmt: skip
@click.option("--reconnect-limit", callback=duration_option, metavar="TIME",
              help="How long workers keep tasks while they do not know where managers are.")  # fmt: skip
@click.option(
    "--task-history-limit", default=None, metavar="N", help="Keep so many ended tasks of each slot."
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
    """Change the settings of the swarm.

    Certificates last as long as set from their next renewal on. A key that is in use is never used for longer
    than was set when it was new; when the period gets shorter, it is replaced sooner.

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
    say("Swarm updated.")
    if autolock:
        say()
        print_unlock_key(known_key(session))
