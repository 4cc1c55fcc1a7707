"""`swarmnet key`: ls and rotate. Key material is never shown, and no API returns it."""

import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.progress import follow, newer_of
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.durations import until
from swarmnet.cli.output.key_warnings import describe_down, describe_skipped
from swarmnet.cli.output.printing import Listing, Row, echo, list_options
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.filters import Filter, Matcher
from swarmnet.cli.parsing.groups import CommandGroup
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.ids import SHORT_ID_LENGTH
from swarmnet.core.network.keys.skipped_nodes import skipped

KEYS: Final = Listing(
    {
        "ID": "SCOPE",
        "Name": "NAME",
        "Epoch": "EPOCH",
        "Phase": "PHASE",
        "Nodes": "NODES",
        "WaitingFor": "WAITING FOR",
        "DueAt": "NEXT ROTATION",
        "Epochs": "EPOCHS",
        "Reason": "REASON",
        "Skipped": "SKIPPED",
        "KeptBy": "KEPT BY",
        "CutOff": "CUT OFF",
    },
    shown=("ID", "Name", "Epoch", "Phase", "Nodes", "WaitingFor", "DueAt"),
)
FILTERS: Final[Mapping[str, Matcher[control_pb2.KeyView]]] = {
    "name": lambda view, text: text in view.name,
    "id": lambda view, text: view.scope.meta.id.startswith(text),
    "phase": lambda view, text: _phase_word(view.scope) == text,
}


def _phase_word(scope: types.KeyScope) -> str:
    return types.RotationPhase.Name(scope.phase).removeprefix("ROTATION_PHASE_").lower()


@click.group(cls=CommandGroup)
def key() -> None:
    """List and rotate encryption keys."""


@key.command()
@list_options("name, id, phase")
@click.pass_obj
def ls(session: Session, format_: str, quiet: bool, filters: tuple[str, ...], no_trunc: bool) -> None:
    """List key scopes: gossip, and each network.

    WAITING FOR lists the nodes that have not completed the current rotation step. A rotation continues
    without a node that misses `swarm update --key-rotation-deadline` or cannot set up the network. A warning
    then gives the cause until the node has the key. Replaceable tasks move to other nodes.

    For a network, NODES omits the nodes that are down. If it is encrypted, a warning says until when they
    keep the key, or that they are cut off.

    \b
    Example:
      swarmnet key ls
    """
    found = filter(Filter(filters, FILTERS), list_keys(session.manager).values())
    ordered = sorted(found, key=lambda view: (view.scope.meta.id != "gossip", view.name))
    hostnames = _hostnames(session.manager, ordered)
    KEYS.print([_row(view, hostnames, no_trunc=no_trunc) for view in ordered], format_=format_, quiet=quiet)
    if not (quiet or format_):
        _warn_of_left_out(ordered, hostnames)


def _warn_of_left_out(views: Sequence[control_pb2.KeyView], hostnames: Mapping[str, str]) -> None:
    for line in (*describe_skipped(views, hostnames), *describe_down(views)):
        echo(f"Warning: {line}", err=True)


def _warn_of_rotated(manager: Manager, scope_ids: Collection[str]) -> None:
    try:
        views = [view for id_, view in list_keys(manager).items() if id_ in scope_ids]
        _warn_of_left_out(views, _hostnames(manager, views))
    except SwarmnetError as error:  # the rotation itself stands
        echo(
            f"Warning: cannot list the nodes that miss the key: {error.message}. Run `swarmnet key ls`.",
            err=True,
        )


def _hostnames(manager: Manager, views: Iterable[control_pb2.KeyView]) -> dict[str, str]:
    """Return the nodes' hostnames by ID, if the views need any."""
    if not any(view.waiting_for or skipped(view.scope.epochs) for view in views):
        return {}
    request = control_pb2.ListNodesRequest()
    return {view.node.meta.id: view.node.hostname for view in manager.ListNodes(request).nodes}


@key.command()
@click.option("--network", default="", metavar="NETWORK", shell_complete=names.scopes,
              help="Only rotate the keys of this network, or of `gossip`.")  # fmt: skip
@click.option("-d", "--detach", is_flag=True, help="Exit immediately instead of waiting for the nodes.")
@click.pass_obj
def rotate(session: Session, network: str, detach: bool) -> None:
    """Rotate all keys, or those of one network, without packet loss.

    \b
    Example:
      swarmnet key rotate --network my-multi-host-network
    """
    before = list_keys(session.manager)
    request = control_pb2.RotateKeysRequest(ref=network)
    scopes = session.manager.RotateKeys(request).scopes
    if detach:
        for scope in scopes:
            echo(scope)
        if any(view.down for view in before.values()):
            _warn_of_rotated(session.manager, set(scopes))
        return
    rotation = Rotation(scopes, before)
    try:
        follow(session.manager, rotation, sys.stdout)
    except KeyboardInterrupt:
        echo("Rotation continuing in background.\nUse `swarmnet key ls` to check progress.", err=True)
        raise
    _warn_of_rotated(session.manager, set(scopes))
    echo("verify: Keys rotated")


def _row(view: control_pb2.KeyView, hostnames: Mapping[str, str], *, no_trunc: bool) -> Row:
    scope = view.scope
    return {
        "ID": scope.meta.id if no_trunc else scope.meta.id[:SHORT_ID_LENGTH],
        "Name": view.name,
        "Epoch": str(current_epoch(scope)),
        "Phase": _phase_word(scope),
        "Nodes": str(len(view.entitled)),
        "WaitingFor": ",".join(sorted(hostnames.get(id_, id_) for id_ in view.waiting_for)),
        "DueAt": until(scope.due_at),
        "Epochs": ",".join(str(each.number) for each in scope.epochs),
        "Reason": scope.reason,
        "Skipped": ",".join(sorted(hostnames.get(id_, id_) for id_ in skipped(scope.epochs))),
        "KeptBy": ",".join(sorted(each.hostname for each in view.down if not each.cut_off)),
        "CutOff": ",".join(sorted(each.hostname for each in view.down if each.cut_off)),
    }


_STEPS: Final[Mapping[types.RotationPhase.ValueType, str]] = {
    types.ROTATION_PHASE_STABLE: "waiting to start",
    types.ROTATION_PHASE_PREPARE: "prepare: every node installs epoch {newest}",
    types.ROTATION_PHASE_SWITCH: "switch: every node sends with epoch {newest}",
    types.ROTATION_PHASE_RETIRE: "retire: every node drops epoch {oldest}",
}


def list_keys(manager: Manager) -> dict[str, control_pb2.KeyView]:
    """Return all key scopes by ID."""
    request = control_pb2.ListKeysRequest()
    answer = manager.ListKeys(request)
    return {view.scope.meta.id: view for view in answer.keys}


def current_epoch(scope: types.KeyScope) -> int:
    """Return the epoch used for sending, or 0 if there is none."""
    return max((each.number for each in scope.epochs if each.role == types.EPOCH_ROLE_CURRENT), default=0)


class Rotation:
    """Progress of a key rotation. It is done when every scope is stable with a newer epoch than before.

    A rotation requested during another one is queued: the scope's `again` stays set until it starts.
    """

    kinds = (control_pb2.OBJECT_KIND_KEY_SCOPE,)

    def __init__(self, scope_ids: Iterable[str], before: Mapping[str, control_pb2.KeyView]) -> None:
        self._before = {
            id_: current_epoch(before[id_].scope) if id_ in before else 0 for id_ in sorted(scope_ids)
        }
        self._names = {id_: view.name for id_, view in before.items()}
        self._scopes: dict[str, types.KeyScope] = {}

    def load(self, manager: Manager) -> None:
        views = list_keys(manager)
        self._names.update({id_: view.name for id_, view in views.items()})
        self._scopes = {id_: view.scope for id_, view in views.items()}

    def apply_event(self, event: control_pb2.WatchEvent) -> None:
        if event.action == control_pb2.WatchEvent.REMOVED:
            self._scopes.pop(event.key_scope.meta.id, None)
        else:
            known = self._scopes.get(event.key_scope.meta.id)
            self._scopes[event.key_scope.meta.id] = newer_of(known, event.key_scope)

    def done(self) -> bool:
        return all(map(self._rotated, self._before))

    def lines(self, *, bars: bool) -> list[str]:
        del bars
        ready = sum(map(self._rotated, self._before))
        steps = (f"{self._names.get(id_, id_)}: {self._step(id_)}" for id_ in self._before)
        return [f"overall progress: {ready} out of {len(self._before)} scopes", *steps]

    def _rotated(self, scope_id: str) -> bool:
        scope = self._scopes.get(scope_id)
        if scope is None:  # the network was removed, along with its keys
            return True
        stable = scope.phase == types.ROTATION_PHASE_STABLE and not scope.again
        return stable and current_epoch(scope) > self._before[scope_id]

    def _step(self, scope_id: str) -> str:
        scope = self._scopes.get(scope_id)
        if scope is None:
            return "removed"
        if self._rotated(scope_id):
            return f"done: epoch {current_epoch(scope)} is in use"
        numbers = [each.number for each in scope.epochs] or [0]
        return _STEPS[scope.phase].format(newest=max(numbers), oldest=min(numbers))
