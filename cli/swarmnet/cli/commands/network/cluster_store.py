"""Networks of a cluster store: who is on them, and how they move into a swarm."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import Any, Final, TextIO

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.network.document import document
from swarmnet.cli.connection.daemons import find_daemon
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.output import say
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import Verb
from swarmnet.core.errors import AlreadyExists, FailedPrecondition, InvalidArgument

SCOPE: Final = "global"
"""The scope of networks in a cluster store, as docker names it."""


def containers(session: Session, network: types.Network) -> Mapping[str, Any]:
    """Who is on a network of the cluster store, in docker's words, and on which host."""
    from swarmnet.api.v1 import local_pb2

    request = local_pb2.ListEndpointsRequest(network=network.meta.id)
    answer = find_daemon(session.run_dir, "worker").ask(lambda stub: stub.List, request)
    return {
        "Containers": {
            entry.endpoint.task.meta.id: {
                "Name": entry.endpoint.name,
                "MacAddress": place.mac,
                "IPv4Address": place.address if ":" not in place.address else "",
                "IPv6Address": place.address_v6 or (place.address if ":" in place.address else ""),
                "Image": entry.endpoint.task.spec.image,
                "Command": list(entry.endpoint.task.spec.command),
                "Pid": entry.endpoint.pid,
                "Host": entry.hostname,
                "HostPresent": entry.present,
            }
            for entry in answer.endpoints
            for place in entry.endpoint.task.attachments
        }
    }


@click.command(cls=Verb)
@click.argument("network", metavar="NETWORK", shell_complete=names.networks)
@click.argument("container", metavar="NAME")
@click.option("-f", "--force", is_flag=True, help="Also if its host is silent: free its address.")
@click.pass_obj
def disconnect(session: Session, *, network: str, container: str, force: bool) -> None:
    """Take what `swarmnet run` or `swarmnet attach` connected off its network.

    For hosts with a cluster store.

    \b
    Example:
      swarmnet network disconnect my-network web
    """
    from swarmnet.api.v1 import local_pb2

    request = local_pb2.DisconnectRequest(network=network, name=container, force=force)
    find_daemon(session.run_dir, "worker").ask(lambda stub: stub.Disconnect, request)


@click.command(cls=Verb)
@click.argument("network", metavar="NETWORK")
@click.option("--from", "file", type=click.File(), metavar="FILE",
              help="What `network inspect` wrote on a host with the store; - for stdin.")  # fmt: skip
@click.pass_obj
def migrate(session: Session, *, network: str, file: TextIO | None) -> None:
    """Make a network of a cluster store one of the swarm: with its name, subnets, options and labels.

    The cluster store is asked through this host's worker, the swarm's managers as -H or --context say; on a
    host without the store, --from has the answer. What is on the network has to become services: the commands
    for that are printed. The network of the store stays as it is.

    \b
    Example:
      swarmnet network migrate --from inspected.json my-network
      swarmnet -H 192.0.2.1:2377 network migrate my-network
    """
    inspected = _read(file, network) if file is not None else _ask(session, network)
    unmanaged = list(inspected.get("Containers", {}).values())
    session.manager.GetCluster(control_pb2.GetClusterRequest())
    _check_names(session, unmanaged)
    request = control_pb2.CreateNetworkRequest(
        name=inspected["Name"],
        driver=inspected["Driver"],
        options=inspected["Options"],
        subnets=[each["Subnet"] for each in inspected["IPAM"]["Config"]],
        labels=inspected["Labels"],
        internal=inspected["Internal"],
    )
    session.manager.CreateNetwork(request)
    say(f"network {request.name} is in the swarm")
    for line in _commands(request.name, unmanaged):
        say(line)


def _ask(session: Session, ref: str) -> Mapping[str, Any]:
    """The network as `inspect` shows it on this host."""
    from swarmnet.api.v1 import local_pb2
    from swarmnet.cli.connection.endpoint import Endpoint
    from swarmnet.cli.connection.manager import Manager

    daemon = find_daemon(session.run_dir, "worker")
    if not daemon.call(lambda local: local.GetInfo, local_pb2.GetInfoRequest()).cluster_store:
        raise FailedPrecondition(
            "this host has no cluster store",
            hint="On a host that has: `swarmnet network inspect NETWORK >FILE`. Then here: --from FILE",
        )
    worker = Manager([Endpoint(path=f"{session.run_dir}/worker.sock")])
    try:
        network = worker.GetNetwork(control_pb2.GetRequest(ref=ref))
    finally:
        worker.close()
    return {**document(network), **containers(session, network)}


def _read(file: TextIO, ref: str) -> Mapping[str, Any]:
    """The network from a file that `inspect` wrote. InvalidArgument for another file, or one without such a
    network."""
    import json

    try:
        matches = [each for each in json.load(file) if ref in (each["Name"], each["Id"])]
    except (ValueError, TypeError, KeyError):
        raise InvalidArgument(
            f"{file.name} is not what `swarmnet network inspect` writes", hint="It writes a JSON array."
        ) from None
    if not matches or matches[0].get("Scope") != SCOPE:
        raise InvalidArgument(
            f"{file.name} has no network {ref} of a cluster store", hint="Its scope would be global."
        )
    network: Mapping[str, Any] = matches[0]
    return network


def _check_names(session: Session, unmanaged: list[Mapping[str, Any]]) -> None:
    """AlreadyExists, before anything is changed, if a name cannot become a service's."""
    services = session.manager.ListServices(control_pb2.ListRequest())
    taken = {each.service.spec.name for each in services.services} & {each["Name"] for each in unmanaged}
    if taken:
        raise AlreadyExists(
            f"the swarm has services of these names already: {', '.join(sorted(taken))}",
            hint="Disconnect these containers, and connect them under other names.",
        )


def _commands(network: str, unmanaged: list[Mapping[str, Any]]) -> Iterator[str]:
    """One command for each container. The image of a process that was there before is not known here."""
    for entry in unmanaged:
        what = shlex.join([entry["Image"], *entry["Command"]]) if entry["Image"] else "IMAGE COMMAND..."
        yield f"swarmnet service create --name {entry['Name']} --network {network} {what}"
