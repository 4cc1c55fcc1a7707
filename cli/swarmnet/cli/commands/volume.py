"""`swarmnet volume`: ls, inspect, rm, choose."""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import click

from swarmnet.api.v1 import control_pb2, volumes_pb2
from swarmnet.cli.commands.node_refs import resolve_filters, worker_ref
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import (
    Listing,
    act_on_each,
    echo,
    inspect_each,
    inspect_format_option,
    labels_text,
    list_options,
    sorted_map,
)
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.booleans import parse_boolean
from swarmnet.cli.parsing.filters import Filter, Matcher, has_label
from swarmnet.cli.parsing.groups import CommandGroup

VOLUMES: Final = Listing(
    {
        "Driver": "DRIVER",
        "Name": "VOLUME NAME",
        "Node": "NODE",
        "Tasks": "USED BY",
        "Executor": "EXECUTOR",
        "Labels": "LABELS",
        "LastUsedBy": "LAST USED BY",
        "LeftBehindBy": "LEFT BEHIND BY",
        "Containers": "CONTAINERS",
    },
    shown=("Driver", "Name", "Node", "Tasks"),
    quiet="Name",
)
_FILTERS: Final[Mapping[str, Matcher[volumes_pb2.Volume]]] = {
    "name": lambda each, text: text in each.name,
    "node": lambda each, text: each.hostname == text or each.node_id.startswith(text),
    "label": lambda each, text: has_label(each.labels, text),
    "driver": lambda each, text: text == _driver(each),
    "dangling": lambda each, text: _is_dangling(each) is parse_boolean(text, "dangling"),
}
_node = click.option(
    "--node", default="", metavar="NODE", shell_complete=names.nodes, help="Only use the volume on this node."
)


def _driver(volume: volumes_pb2.Volume) -> str:
    return volume.driver or "local"


def _is_dangling(volume: volumes_pb2.Volume) -> bool:
    """Scripts remove dangling volumes, so another program's never is one."""
    return not (volume.tasks or volume.containers or volume.foreign)


@click.group(cls=CommandGroup)
def volume() -> None:
    """Manage volumes, which `--mount type=volume` creates on nodes."""


@volume.command()
@list_options("name, node, label, driver, dangling")
@click.pass_obj
def ls(session: Session, format_: str, quiet: bool, filters: tuple[str, ...], no_trunc: bool) -> None:
    """List the named volumes of all nodes.

    \b
    Example:
      swarmnet volume ls --filter dangling=true
    """
    del no_trunc  # as in docker, names are never truncated
    matches = Filter(resolve_filters(session, filters), _FILTERS)
    answer = session.manager.ListVolumes(control_pb2.ListVolumesRequest())
    for warning in answer.warnings:
        echo(f"Warning: {warning}", err=True)
    rows = [
        {
            "Driver": _driver(volume),
            "Name": volume.name,
            "Node": volume.hostname,
            "Tasks": ", ".join(volume.tasks),
            "Executor": volume.executor,
            "Labels": labels_text(volume.labels),
            "LastUsedBy": ", ".join(volume.last_used_by),
            "LeftBehindBy": volume.left_behind_by,
            "Containers": ", ".join(volume.containers),
        }
        for volume in filter(matches, answer.volumes)
    ]
    extra = [column for column in ("LeftBehindBy", "Containers") if any(row[column] for row in rows)]
    VOLUMES._replace(shown=(*VOLUMES.shown, *extra)).print(rows, format_=format_, quiet=quiet)


@volume.command()
@click.argument("volumes", nargs=-1, required=True, metavar="VOLUME...")
@_node
@inspect_format_option
@click.pass_obj
def inspect(session: Session, volumes: tuple[str, ...], node: str, format_: str) -> None:
    """Display detailed information on one or more volumes.

    \b
    Example:
      swarmnet volume inspect --node w1 --format '{{.Mountpoint}}' data
    """
    inspect_each(volumes, partial(inspect_one, session, node=node), format_)


def inspect_one(session: Session, name: str, node: str = "") -> Mapping[str, Any]:
    """Return the `inspect` document of a volume, optionally restricted to one node."""
    volume = session.manager.GetVolume(control_pb2.VolumeRequest(ref=name, node=worker_ref(session, node)))
    return {
        "Name": volume.name,
        "Driver": _driver(volume),
        "Labels": sorted_map(volume.labels),
        "Scope": "local",
        "Node": {"ID": volume.node_id, "Hostname": volume.hostname},
        "Executor": volume.executor,
        "Mountpoint": volume.mountpoint,
        "Tasks": list(volume.tasks),
        "LastUsedBy": list(volume.last_used_by),
        "LeftBehindBy": volume.left_behind_by,
        "Containers": list(volume.containers),
        "Foreign": volume.foreign,
    }


@volume.command()
@click.argument("volumes", nargs=-1, required=True, metavar="VOLUME...")
@_node
@click.option("-f", "--force", is_flag=True, help="Do not fail if the volume does not exist.")
@click.pass_obj
def rm(session: Session, volumes: tuple[str, ...], node: str, force: bool) -> None:
    """Remove one or more volumes and their data.

    A volume of Docker's that no service has used needs --node.

    \b
    Example:
      swarmnet volume rm --node w1 data
    """

    def remove(name: str) -> str:
        request = control_pb2.VolumeRequest(
            ref=name, node=worker_ref(session, node), removes_foreign=bool(node)
        )
        session.manager.RemoveVolume(request)
        return name

    act_on_each(volumes, remove, force=force)


@volume.command()
@click.argument("name", metavar="VOLUME")
@click.argument("slot")
@click.option(
    "--node",
    required=True,
    metavar="NODE",
    shell_complete=names.nodes,
    help="The node with the current data.",
)
@click.option("--empty", is_flag=True, help="Start without the data, which is gone or out of reach.")
@click.pass_obj
def choose(session: Session, name: str, slot: str, node: str, empty: bool) -> None:
    """Choose the copy of a volume on which a waiting or stopped slot starts.

    A slot waits if the node with its data is away or was removed, if its volume is gone, or if the swarm
    cannot tell which copy is current. The other copies are kept. VOLUME can also be the source of a bind
    mount. For a slot that is scaled away, the choice applies when it next starts.

    \b
    Example:
      swarmnet volume choose --node w2 data db.1
    """
    request = control_pb2.ChooseVolumeRequest(node=worker_ref(session, node), slot=slot)
    request.ref, request.empty_ref = ("", name) if empty else (name, "")
    session.manager.ChooseVolume(request)
    echo(name)
