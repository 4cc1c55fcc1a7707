"""Where each holder of a scope's key stands: whom rotations wait for, who keeps the key, and who is cut off.

    up ──marked down──► keeping ──a rotation continues without it──► cut off
     ▲                     │                                            │
     └──────returns────────┴────────────────────────────────────────────┘

The key manager acts on `standing`, and every report shows it. Each epoch stores who missed it, so a new
leader knows who is cut off. That list is separate from `Epoch.skipped`, which moves a node's tasks: a node
that returns has the key a moment later, and its tasks should stay.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.identity.node_status import has_left
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.rotation import Ack
from swarmnet.core.network.keys.skipped_nodes import skipped
from swarmnet.core.text.timestamps import seconds


@dataclass(frozen=True, slots=True)
class Standing:
    """A scope's holders, as node ids."""

    up: frozenset[str]
    keeping: Mapping[str, float | None]
    """The holders that are not up but have the key, each with the time at which a rotation is expected to
    continue without it. None means that a rotation that does not wait for it is requested or in progress.
    """
    cut_off: frozenset[str]
    """The holders that are not up, and have missed a rotation."""
    spared: frozenset[str]
    """Those of `keeping` that the rotation in progress waits for, so that their tasks keep serving."""
    defers: bool
    """A silent holder has a key to lose, so a deferred rotation does not start."""

    def awaited(self, acks: Mapping[str, Ack]) -> frozenset[str]:
        """Return the holders whose acknowledgements count. An exhausted key cannot wait for down nodes."""
        may_spare = self.spared and not any(ack.exhausted for ack in acks.values())
        return self.up | self.spared if may_spare else self.up


def standing(scope: types.KeyScope, holders: Sequence[types.Node], deadline_s: float) -> Standing:
    """Return where these holders of the scope stand, given the swarm's rotation deadline."""
    missed, left_out = _missed_by(scope), skipped(scope.epochs)
    keeping: dict[str, float | None] = {}
    cut_off, spared, defers = set(), set(), False
    for node in [each for each in holders if each.state != types.NODE_STATE_READY or each.stranded]:
        id_ = node.meta.id
        if is_up(node):
            defers |= id_ not in left_out
        elif has_left(node):  # it has erased its keys
            continue
        elif node.index in missed:
            cut_off.add(id_)
        else:
            may_wait = node.state == types.NODE_STATE_DOWN and scope.meta.id != GOSSIP_SCOPE
            keeping[id_], defers = _kept_until(scope, deadline_s, may_wait=may_wait), True
            # In RETIRE, a holder that is not cut off has switched already.
            if may_wait and rotation.is_routine(scope) and scope.phase != rotation.RETIRE:
                spared.add(id_)
    return Standing(up(holders), keeping, frozenset(cut_off), frozenset(spared), defers)


def _kept_until(scope: types.KeyScope, deadline_s: float, *, may_wait: bool) -> float | None:
    if scope.phase in (rotation.PREPARE, rotation.SWITCH):
        return rotation.skips_at(scope, deadline_s) if may_wait and rotation.is_routine(scope) else None
    if scope.again:
        return None
    return seconds(scope.due_at) + (deadline_s if may_wait and not scope.again_reason else 0)


def record_missed(stepped: types.KeyScope, holders: Sequence[types.Node], acks: Mapping[str, Ack]) -> None:
    """List the holders that have not acknowledged the step that led to `stepped`, which is modified."""
    epoch, none = stepped.epochs[-1], Ack()
    if stepped.phase == rotation.SWITCH:
        missed = [each for each in holders if epoch.number not in acks.get(each.meta.id, none).installed]
    elif stepped.phase == rotation.RETIRE:
        missed = [each for each in holders if acks.get(each.meta.id, none).sending != epoch.number]
    else:
        return
    epoch.missed_by[:] = sorted(each.index for each in missed)


def without_recovered(
    scope: types.KeyScope, holders: Sequence[types.Node], acks: Mapping[str, Ack]
) -> types.KeyScope | None:
    """Return the scope without the listed nodes that have caught up or left it; None if there are none."""
    if not (missed := _missed_by(scope)):
        return None
    current, none = rotation.number_of(scope, types.EPOCH_ROLE_CURRENT), Ack()
    behind = {each.index for each in holders if acks.get(each.meta.id, none).sending != current}
    if missed <= behind:
        return None
    changed = types.KeyScope()
    changed.CopyFrom(scope)
    for epoch in changed.epochs:
        epoch.missed_by[:] = sorted(behind.intersection(epoch.missed_by))
    return changed


def may_recover(scope: types.KeyScope, holders: Sequence[types.Node]) -> bool:
    """Report whether a holder that missed a rotation is up, so that its next report may unlist it."""
    missed = _missed_by(scope)
    return bool(missed) and any(each.index in missed and is_up(each) for each in holders)


def _missed_by(scope: types.KeyScope) -> set[int]:
    return {index for epoch in scope.epochs for index in epoch.missed_by}


def up(nodes: Iterable[types.Node]) -> frozenset[str]:
    """Return the ids of the nodes that are up (see `is_up`)."""
    return frozenset(each.meta.id for each in nodes if is_up(each))


def is_up(node: types.Node) -> bool:
    """Report whether the node can be sent keys: it is not down, and knows a manager's address."""
    return node.state != types.NODE_STATE_DOWN and not node.stranded
