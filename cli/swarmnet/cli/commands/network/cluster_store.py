"""Commands for cluster-store networks: list and disconnect containers, and migrate into a swarm."""

import shlex
from collections.abc import Mapping
from typing import Any, Final, TextIO

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.daemons import find_daemon
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.network.addressing.networks import ENCRYPTED

SCOPE: Final = "global"
"""Docker's scope name for networks in a cluster store."""
_SETTINGS: Final = ("Name", "Driver", "IPAM", "Internal", "Options", "Labels")
"""The fields of `network inspect` that `network create` sets. The subnets imply IPv6."""


def store_document(session: Session, network: types.Network) -> Mapping[str, Any]:
    """Return the `inspect` document of a cluster-store network, with the containers of every host."""
    from swarmnet.api.v1 import local_pb2
    from swarmnet.cli.commands.network.document import document
    from swarmnet.core.docker.networks import container_document
    from swarmnet.core.network.kvstore.records import name_of

    request = local_pb2.ListEndpointsRequest(network=network.meta.id)
    answer = find_daemon(session.run_dir, "worker").call_endpoints(lambda stub: stub.List, request)
    containers = {
        entry.endpoint.task.meta.id: container_document(entry.endpoint.task, attachment)
        | {
            "Name": name_of(entry.endpoint),
            "Aliases": attachment.names[1:],
            "Image": entry.endpoint.task.spec.image,
            "Command": list(entry.endpoint.task.spec.command),
            "Pid": entry.endpoint.pid,
            "Host": entry.hostname,
            "HostPresent": entry.present,
        }
        for entry in answer.endpoints
        for attachment in entry.endpoint.task.attachments
    }
    return document(network, containers)


@click.command(cls=DockerCommand)
@click.argument("network", metavar="NETWORK", shell_complete=names.networks)
@click.argument("container", metavar="NAME")
@click.option("-f", "--force", is_flag=True, help="Release the address even if the container's host is down.")
@click.pass_obj
def disconnect(session: Session, *, network: str, container: str, force: bool) -> None:
    """Disconnect a container or process from a cluster-store network.

    It must have been connected by `swarmnet run` or `swarmnet attach`.

    \b
    Example:
      swarmnet network disconnect my-network web
    """
    from swarmnet.api.v1 import local_pb2

    request = local_pb2.DisconnectRequest(network=network, name=container, force=force)
    find_daemon(session.run_dir, "worker").call_endpoints(lambda stub: stub.Disconnect, request)


@click.command(cls=DockerCommand)
@click.argument("network", metavar="NETWORK")
@click.option("--from", "file", type=click.File(), metavar="FILE",
              help="Read the output of `network inspect` from a file; - for stdin.")  # fmt: skip
@click.pass_obj
def migrate(session: Session, *, network: str, file: TextIO | None) -> None:
    """Copy a cluster-store network into the swarm, as an attachable network with the same settings.

    The network is read through this host's worker, or from --from on a host without the store. Select the
    swarm with -H or --context. The original network and its containers are not changed.

    \b
    Example:
      swarmnet network migrate --from inspected.json my-network
      swarmnet -H 192.0.2.1:2377 network migrate my-network
    """
    inspected = _read(file, network) if file is not None else _inspect_local(session, network)
    cluster = session.manager.GetCluster(control_pb2.GetClusterRequest()).cluster
    try:
        request = _request_for_copy(inspected)
        overrides_default = cluster.encrypt_by_default and ENCRYPTED not in request.options
        if overrides_default:
            request.options[ENCRYPTED] = "false"
        session.manager.CreateNetwork(request)
    except InvalidArgument as error:
        how = "To change the copy, edit the output of `swarmnet network inspect`, and pass it with --from."
        raise InvalidArgument(error.message, hint=f"{error.hint} {how}".strip()) from None
    echo(f"network {request.name} is in the swarm")
    if overrides_default:
        echo(
            "Warning: like the original, it is not encrypted, although this swarm encrypts by default. To "
            f"encrypt it, run `swarmnet network update --opt encrypted {shlex.quote(request.name)}` on a "
            "manager.",
            err=True,
        )


def _request_for_copy(inspected: Mapping[str, Any]) -> control_pb2.CreateNetworkRequest:
    """Return the request for a network's copy. It is attachable, since containers use every store network."""
    from swarmnet.core.docker.networks import network_request

    settings = {name: inspected[name] for name in _SETTINGS if name in inspected}
    return network_request(settings | {"Attachable": True})


def _inspect_local(session: Session, ref: str) -> Mapping[str, Any]:
    """Return the `inspect` document of a cluster-store network, from the local worker."""
    from swarmnet.api.v1 import local_pb2
    from swarmnet.cli.connection.endpoint import Endpoint
    from swarmnet.cli.connection.manager import Manager

    daemon = find_daemon(session.run_dir, "worker")
    if not daemon.call(lambda local: local.GetInfo, local_pb2.GetInfoRequest()).cluster_store:
        raise FailedPrecondition(
            "this host has no cluster store",
            hint="Run `swarmnet network inspect NETWORK >FILE` on a host that has one, then use --from FILE.",
        )
    worker = Manager([Endpoint(path=f"{session.run_dir}/worker.sock")])
    try:
        network = worker.GetNetwork(control_pb2.GetRequest(ref=ref))
    finally:
        worker.close()
    return store_document(session, network)


def _read(file: TextIO, ref: str) -> Mapping[str, Any]:
    """Return a cluster-store network from saved `inspect` output. Raise InvalidArgument if missing."""
    import json

    try:
        matches = [each for each in json.load(file) if ref in (each["Name"], each["Id"])]
    except ValueError, TypeError, KeyError:
        raise InvalidArgument(
            f"{file.name} is not the output of `swarmnet network inspect`", hint="Expected a JSON array."
        ) from None
    if not matches or matches[0].get("Scope") != SCOPE:
        raise InvalidArgument(
            f"{file.name} contains no cluster-store network named {ref}",
            hint="Such a network has the scope global.",
        )
    network: Mapping[str, Any] = matches[0]
    return network
