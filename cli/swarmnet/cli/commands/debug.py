"""`swarmnet debug dump`: collect diagnostics into an archive that is safe to share."""

import io
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import click
from google.protobuf.json_format import MessageToJson
from google.protobuf.message import Message

from swarmnet.api.v1 import control_pb2, local_pb2
from swarmnet.cli.connection.daemons import Kind, find_daemon, running_daemons
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing.arguments import FILE
from swarmnet.cli.parsing.groups import CommandGroup
from swarmnet.core.errors import InvalidArgument, SwarmnetError
from swarmnet.core.store.secrecy import redact
from swarmnet.core.text.timestamps import stamp
from swarmnet.host.system.private_files import create_private

_EVENTS_S: Final = 24 * 3600
_READS: Final = {
    "cluster": ("GetCluster", control_pb2.GetClusterRequest),
    "raft": ("GetRaftStatus", control_pb2.GetRaftStatusRequest),
    "nodes": ("ListNodes", control_pb2.ListNodesRequest),
    "networks": ("ListNetworks", control_pb2.ListRequest),
    "services": ("ListServices", control_pb2.ListRequest),
    "tasks": ("ListTasks", control_pb2.ListTasksRequest),
    "keys": ("ListKeys", control_pb2.ListKeysRequest),
    "encryption": ("GetEncryption", control_pb2.GetEncryptionRequest),
    "health": ("GetHealth", control_pb2.GetHealthRequest),
}
_COMMANDS: Final = (
    "uname -a",
    "ip -s -d link",
    "ip address",
    "ip route show table all",
    "ip xfrm state list nokeys",
    "ip xfrm policy",
    "ip netns",
    "nft list ruleset",
    "ss -lntu",
    "lsmod",
    "cat /proc/net/xfrm_stat",
    "cat /proc/meminfo",
)
"""Diagnostic commands to run on the host. None of them prints keys or process arguments."""


@click.group(cls=CommandGroup)
def debug() -> None:
    """Collect diagnostics."""


@debug.command()
@click.argument("file", type=FILE, default="", metavar="[FILE]")
@click.pass_obj
def dump(session: Session, file: str) -> None:
    """Write diagnostics of this host and the swarm to a .tar.gz file, without secrets.

    The archive contains the swarm's state, the last day's events, recent daemon logs, links, routes and IPsec
    state without keys. It omits config data, tokens, and the environment and arguments of services.
    errors.txt lists the items that could not be collected.

    \b
    Example:
      swarmnet debug dump support.tar.gz
    """
    file = file or f"swarmnet-debug-{time.strftime('%Y%m%dT%H%M%S')}.tar.gz"
    errors: list[str] = []
    try:
        with create_private(file) as opened, tarfile.open(fileobj=opened, mode="w:gz") as bundle:
            for name, read in _archive_entries(session):
                try:
                    _add(bundle, name, read())
                except (SwarmnetError, OSError, subprocess.SubprocessError) as error:
                    errors.append(f"{name}: {error}\n")
            _add(bundle, "errors.txt", "".join(errors))
    except FileExistsError:
        raise InvalidArgument(f"{file} already exists", hint="Choose another file name.") from None
    except OSError as error:
        raise InvalidArgument(f"cannot write {file}: {error.strerror}", hint="Choose another path.") from None
    echo(file)
    if errors:
        echo(f"Warning: {len(errors)} items could not be collected; see errors.txt in the archive.", err=True)


def _add(bundle: tarfile.TarFile, name: str, text: str) -> None:
    entry = tarfile.TarInfo(f"swarmnet-debug/{name}")
    data = text.encode()
    entry.size, entry.mtime = len(data), int(time.time())
    bundle.addfile(entry, io.BytesIO(data))


def _archive_entries(session: Session) -> Iterator[tuple[str, Callable[[], str]]]:
    """Yield the name of each file in the archive, with a function that returns its content."""
    for name, (rpc, request) in _READS.items():
        yield f"swarm/{name}.json", partial(_call_as_json, session, rpc, request())
    yield "swarm/events.json", partial(_events, session)
    for kind in running_daemons(session.run_dir):
        yield f"host/{kind}.json", partial(_info, session, kind)
        yield f"host/{kind}.log", partial(_log, session, kind)
    for command in _COMMANDS:
        yield f"host/{command.replace('/', '-').replace(' ', '_')}.txt", partial(_command_output, command)


def _info(session: Session, kind: Kind) -> str:
    daemon = find_daemon(session.run_dir, kind)
    return _redacted_json(daemon.call(lambda local: local.GetInfo, local_pb2.GetInfoRequest()))


def _log(session: Session, kind: Kind) -> str:
    return "\n".join(find_daemon(session.run_dir, kind).monitor(follow=False))


def _call_as_json(session: Session, rpc: str, request: Message) -> str:
    return _redacted_json(getattr(session.manager, rpc)(request))


def _redacted_json(message: Any) -> str:
    return MessageToJson(redact(message))


def _events(session: Session) -> str:
    request = control_pb2.EventsRequest(since=stamp(time.time() - _EVENTS_S))
    return "\n".join(MessageToJson(redact(each), indent=None) for each in session.manager.Events(request))


def _command_output(command: str) -> str:
    result = subprocess.run(command.split(), capture_output=True, text=True, check=False, timeout=10)
    return result.stdout + result.stderr
