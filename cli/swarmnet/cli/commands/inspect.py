"""`swarmnet inspect`: look up an object of any kind by name or ID."""

import shlex
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, TypeAlias

import click

from swarmnet.api.v1.control_pb2 import GetRequest, ListRequest
from swarmnet.cli.commands import blobs, node, volume
from swarmnet.cli.commands.network import command as network
from swarmnet.cli.commands.service.document import service_document
from swarmnet.cli.commands.service.show import find_service
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import Document, inspect_each, inspect_format_option
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.docker.tasks import task_document
from swarmnet.core.errors import InvalidArgument, NotAManager, NotFound, SwarmnetError

LookUp: TypeAlias = Callable[[Session, str], Document]


def _task(session: Session, ref: str) -> Document:
    task = session.manager.GetTask(GetRequest(ref=ref))
    networks = session.manager.ListNetworks(ListRequest()).networks if task.attachments else ()
    return task_document(task, {each.meta.id: each.name for each in networks})


def _volume(session: Session, ref: str) -> Document:
    try:
        return volume.inspect_one(session, ref)
    except InvalidArgument as error:
        hint = f"Select one with `swarmnet volume inspect --node NODE {shlex.quote(ref)}`."
        raise InvalidArgument(error.message, hint=hint) from None


_VOLUME: Final = "volume"
_KINDS: Final[Mapping[str, LookUp]] = {
    "network": network.inspect_one,
    "service": lambda session, ref: service_document(find_service(session, ref)),
    "task": _task,
    "node": lambda session, ref: node.inspector(session)(ref),
    "secret": partial(blobs.inspect_one, "secret"),
    "config": partial(blobs.inspect_one, "config"),
    _VOLUME: _volume,
}
"""Lookup functions in docker's order, except that volumes come last because they query every node."""


@click.command(cls=DockerCommand)
@click.argument("refs", nargs=-1, required=True, metavar="NAME|ID...", shell_complete=names.objects)
@inspect_format_option
@click.option("--type", "kind", type=click.Choice(list(_KINDS)), help="Only look for objects of this type.")
@click.pass_obj
def inspect(session: Session, *, refs: tuple[str, ...], format_: str, kind: str | None) -> None:
    """Display detailed information on objects of any type.

    If several objects have the same name, the first in the order listed under --type is shown.

    \b
    Example:
      swarmnet inspect web
      swarmnet inspect --format '{{.Status.State}}' web.1
    """
    find = _KINDS[kind] if kind else _find
    inspect_each(refs, partial(find, session), format_)


def _find(session: Session, ref: str) -> Document:
    """Return the object with this name or ID, or else the first one whose ID starts with `ref`."""
    similar: list[Document] = []
    errors: list[SwarmnetError] = []
    for kind, look_up in _KINDS.items():
        if kind == _VOLUME and similar:
            break
        try:
            document = look_up(session, ref)
        except (NotFound, InvalidArgument) as error:
            errors.append(error)
        except NotAManager:  # also from a cluster store, which lacks some kinds of objects
            if not errors and not similar:
                raise
        else:
            if ref in _names(document):
                return document
            similar.append(document)
    if similar:
        return similar[0]
    ambiguous = next((each for each in errors if isinstance(each, InvalidArgument)), None)
    raise ambiguous or NotFound(
        f"no such object: {ref}", hint="List objects with `swarmnet service ls`, `network ls` and so on."
    )


def _names(document: Document) -> set[str]:
    """Return the ID and name from an `inspect` document of any kind."""
    spec, description = (document.get(part) or {} for part in ("Spec", "Description"))
    outer = {str(document.get(field)) for field in ("ID", "Id", "Name")}
    return outer | {str(spec.get("Name")), str(description.get("Hostname"))}
