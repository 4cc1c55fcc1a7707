"""`swarmnet image`: load, ls, rm, of the workers' own stores."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import click

from swarmnet.api.v1 import control_pb2, images_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.image.archives import Source, open_source
from swarmnet.cli.commands.image.loading import Loading, Send, through
from swarmnet.cli.connection.daemons import Daemon, find_daemon, running_daemons
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.durations import ago
from swarmnet.cli.output.output import Listing, Row, act_on_each, fail_with, list_options, say
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.filters import Filter, Matcher
from swarmnet.cli.parsing.groups import Noun
from swarmnet.cli.parsing.values import size_text
from swarmnet.core.errors import FailedPrecondition, InvalidArgument

IMAGES: Final = Listing(
    {
        "Name": "NAME",
        "ID": "IMAGE ID",
        "Size": "SIZE",
        "LoadedAt": "LOADED",
        "Nodes": "NODES",
        "Tasks": "USED BY",
    },
    shown=("Name", "ID", "Size", "LoadedAt", "Nodes"),
    quiet="Name",
)
_FILTERS: Final[Mapping[str, Matcher[images_pb2.Image]]] = {
    "name": lambda each, text: text in each.name,
    "node": lambda each, text: each.hostname == text or each.node_id.startswith(text),
}
_SHORT_ID: Final = 12
_HERE: Final = "this node"


@click.group(cls=Noun)
def image() -> None:
    """Manage the images that nodes run without an engine."""


@image.command()
@click.argument("archive", type=click.Path(), default="", metavar="[FILE|FOLDER]")
@click.option("-i", "--input", is_flag=True, expose_value=False, help="Allowed before FILE, as for docker.")
@click.option("--name", default="", metavar="NAME", help="Give the image this name, not its own.")
@click.option("--all", "everywhere", is_flag=True, help="Load onto every node that is up.")
@click.option("--node", "nodes", multiple=True, metavar="NODE", shell_complete=names.nodes,
              help="Load onto this node.")  # fmt: skip
@click.option("-q", "--quiet", is_flag=True, help="Do not show how far it is.")
@click.pass_obj
def load(
    session: Session, archive: str, *, name: str, everywhere: bool, nodes: tuple[str, ...], quiet: bool
) -> None:
    """Load images from an archive, or from standard input: onto this node, unless others are named.

    It takes what `docker save` writes and what `skopeo copy` makes as oci: or oci-archive:, also with gzip or
    zstd around it.

    \b
    Example:
      swarmnet image load my-app.tar.gz
      docker save my-app:2 | swarmnet image load --all
    """
    if everywhere and nodes:
        raise InvalidArgument("conflicting options: --all and --node", hint="Give one of them.")
    source = open_source(archive or "-")
    if everywhere or nodes:
        send, receivers = through(session.manager), _receivers(session, nodes)
    else:
        send, receivers = _to_daemon(find_daemon(session.run_dir, "worker")), {"": _HERE}
    loading = Loading(send, receivers, name=name, origin=source.origin)
    _show(loading, source, hidden=quiet or not sys.stderr.isatty())
    _tell(loading)


def _show(loading: Loading, source: Source, *, hidden: bool) -> None:
    """Shows a bar until all has arrived, and one that moves without an end while nobody knows how much there
    is."""
    unknown: Iterator[int] = (size for size in range(0))
    with click.progressbar(
        unknown if source.size_bytes is None else None,
        length=source.size_bytes,
        label="Loading",
        item_show_func=lambda sent: size_text(sent) if sent else "",
        file=sys.stderr,
        hidden=hidden,
    ) as bar:
        sent = 0
        try:
            for size in loading.run(source.portions):
                sent += size
                bar.update(size, sent)
        except OSError as error:
            raise FailedPrecondition(f"the archive cannot be read: {error}", hint="Load it again.") from error


def _receivers(session: Session, refs: Sequence[str]) -> dict[str, str]:
    """Hostnames by id, of the workers named, or of all that are up. A warning tells of the others."""
    if refs:
        found = [session.manager.GetNode(control_pb2.GetRequest(ref=ref)).node for ref in refs]
        return {each.meta.id: each.hostname for each in found}
    listed = session.manager.ListNodes(control_pb2.ListNodesRequest()).nodes
    workers = [each.node for each in listed if each.node.role == types.ROLE_WORKER]
    up = {each.meta.id: each.hostname for each in workers if each.state == types.NODE_STATE_READY}
    if away := sorted(each.hostname for each in workers if each.meta.id not in up):
        say(f"Warning: not up, and without the image: {', '.join(away)}", err=True)
    if not up:
        raise FailedPrecondition("no worker is up", hint="`swarmnet node ls` tells how they are.")
    return up


def _to_daemon(worker: Daemon) -> Send:
    def send(portion: images_pb2.ImagePortion, _: Sequence[str]) -> Sequence[control_pb2.NodeImageLoad]:
        answer = worker.manage_images(images_pb2.ImagesQuestion(portion=portion))
        return [control_pb2.NodeImageLoad(load=answer.load)]

    return send


def _tell(loading: Loading) -> None:
    """Tells what was loaded as docker says it, with the hosts unless it is this one; then what went wrong."""
    for name in sorted({name for found in loading.names.values() for name in found}):
        hosts = sorted(host for host, found in loading.names.items() if name in found)
        say(f"Loaded image: {name}" + (f" on {', '.join(hosts)}" if hosts != [_HERE] else ""))
    fail_with(
        [FailedPrecondition(f"not loaded on {host}: {why}") for host, why in sorted(loading.failed.items())]
    )


@image.command()
@list_options("name, node")
@click.pass_obj
def ls(session: Session, format_: str, quiet: bool, filters: tuple[str, ...], no_trunc: bool) -> None:
    """List the images of all nodes; on a worker, its own.

    \b
    Example:
      swarmnet image ls --filter node=w1
    """
    matches = Filter(filters, _FILTERS)
    if (worker := _own_worker(session)) is not None:
        images = list(worker.manage_images(images_pb2.ImagesQuestion()).images)
    else:
        answer = session.manager.ListImages(control_pb2.ListImagesRequest())
        for warning in answer.warnings:
            say(f"Warning: {warning}", err=True)
        images = list(answer.images)
    same: dict[tuple[str, str], list[images_pb2.Image]] = {}
    for each in filter(matches, images):
        same.setdefault((each.name, each.id), []).append(each)
    IMAGES.print([_row(each, whole=no_trunc) for each in same.values()], format_=format_, quiet=quiet)


def _row(same: Sequence[images_pb2.Image], *, whole: bool) -> Row:
    """One image, on however many nodes."""
    newest = max(same, key=lambda each: each.loaded_at.ToNanoseconds())
    id_ = newest.id if whole else newest.id.removeprefix("sha256:")[:_SHORT_ID]
    return {
        "Name": newest.name,
        "ID": id_,
        "Size": size_text(newest.size_bytes, 1000),
        "LoadedAt": ago(newest.loaded_at),
        "Nodes": ", ".join(each.hostname or _HERE for each in same),
        "Tasks": ", ".join(sorted(task for each in same for task in each.tasks)),
    }


@image.command()
@click.argument("images", nargs=-1, required=True, metavar="IMAGE...")
@click.option(
    "--node", default="", metavar="NODE", shell_complete=names.nodes, help="Remove it from this node only."
)
@click.pass_obj
def rm(session: Session, images: tuple[str, ...], node: str) -> None:
    """Remove images that no task uses from all nodes; on a worker, from itself.

    \b
    Example:
      swarmnet image rm my-app:1
    """
    worker = None if node else _own_worker(session)

    def remove(name: str) -> str:
        if worker is not None:
            worker.manage_images(images_pb2.ImagesQuestion(remove=name))
        else:
            session.manager.RemoveImage(control_pb2.ImageRequest(ref=name, node=node))
        return name

    act_on_each(images, remove)


def _own_worker(session: Session) -> Daemon | None:
    """This host's worker, if the host has no manager and no other one was named."""
    if session.asks_own_host and running_daemons(session.run_dir) == ["worker"]:
        return find_daemon(session.run_dir, "worker")
    return None
