"""The steps that encrypt a running network or change its MTU, without losing a packet.

They use a key rotation's phases, acknowledgements and grace period (keys/rotation.py). Their state is in the
Network and not in its KeyScope, so that keys still rotate while a step waits.

    (plain)
      |  on request, or when any worker has switched already and the state was restored
    PREPARE  send plaintext, accept both    until every node hears every other in ESP; it can be cancelled
      |
    SWITCH   send ESP, accept both          until every node has, and then for the grace period
      |
    RETIRE   send and accept only ESP       until every node has
      |
    STABLE   the same                       until no worker is left that may have missed it
      |
    (encrypted)

The nodes are the network's holders that are up. Unlike a rotation, no phase has a deadline: skipping a node
would cut off its tasks.

An MTU changes in two steps. While there are `former_mtus`, a node sends what all settings allow and accepts
what any does (network/mtu.py). They are dropped once every node has done so for the grace period, or at
the rotation's deadline.

tests/sim/encrypting.pml is a model of this module.
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import ESP_IN_UDP_PORT, SHORT_RETIRE_GRACE_S
from swarmnet.core.moment import steady
from swarmnet.core.network.addressing.networks import ENCRYPTED, encrypted_port
from swarmnet.core.network.changes.encrypting import Stage, stage_of
from swarmnet.core.network.keys.rotation import PREPARE, RETIRE, STABLE, SWITCH, Ack
from swarmnet.core.text.timestamps import stamp

_MAX_FORMER_MTUS: Final = 16
_MAX_NAMED: Final = 3
_NO_ACK: Final = Ack()


@dataclass(frozen=True, slots=True)
class Timer:
    """The leader's in-memory times of one step, on the monotonic clock."""

    step: int = 0
    began: float = 0.0
    acknowledged: float = math.inf
    """Since when all nodes have had the step."""


def is_changing(network: types.Network) -> bool:
    return network.HasField("encrypting") or bool(network.former_mtus)


def start_encrypting(network: types.Network, now: float) -> None:
    _enter(network, PREPARE, now)


def cancel_encrypting(network: types.Network) -> None:
    """Undo PREPARE. That needs no step, because no node sends ESP yet."""
    network.ClearField("encrypting")


def keep_former_mtu(network: types.Network, before: types.Network, now: float) -> None:
    """Start the steps of an MTU change, if the network's setting differs from the one `before`."""
    former = types.MtuSetting(mtu=before.mtu, path_mtu=before.path_mtu)
    if (network.mtu, network.path_mtu) == (former.mtu, former.path_mtu):
        return
    if former not in network.former_mtus:
        del network.former_mtus[_MAX_FORMER_MTUS - 1 :]  # the node that holds them up has one of the oldest
        network.former_mtus.append(former)
    _take_step(network, now)


def awaited(network: types.Network, up: Mapping[str, types.Node], acks: Mapping[str, Ack]) -> dict[str, str]:
    """Return what each node in `up` lacks for the current step. A reason follows the node's name."""
    reasons = {
        id_: f"has not applied this step: {ack.error}" if ack.error else "has not applied this step"
        for id_ in up
        if (ack := acks.get(id_, _NO_ACK)).step != network.step
    }
    if stage_of(network) is not Stage.PREPARED:
        return reasons
    present = [each for id_, each in up.items() if not acks.get(id_, _NO_ACK).absent and id_ not in reasons]
    unable = {e.meta.id: f"cannot encrypt: {why}" for e in present if (why := acks[e.meta.id].obstacle)}
    if reasons or unable:
        return reasons | unable
    by_index = {each.index: each for each in present}
    for node in present:
        if unheard := sorted(by_index.keys() - acks[node.meta.id].heard - {node.index}):
            peers = (by_index[each] for each in unheard[:_MAX_NAMED])
            names = ", ".join(f"{each.hostname} ({each.data_path_address})" for each in peers)
            more = f" and {len(unheard) - _MAX_NAMED} more" if unheard[_MAX_NAMED:] else ""
            reasons[node.meta.id] = (
                f"has no probe yet from {names}{more}, in IP protocol 50 (ESP) or UDP port {ESP_IN_UDP_PORT}"
            )
    return reasons


def observe(
    timer: Timer, network: types.Network, up: Collection[str], acks: Mapping[str, Ack], now: float
) -> Timer:
    """Return the timer of the network's current step, given the timer of the leader's previous look."""
    if timer.step != network.step:
        timer = Timer(network.step, steady(now))
    if any(acks.get(each, _NO_ACK).step != network.step for each in up):
        return replace(timer, acknowledged=math.inf)
    return replace(timer, acknowledged=min(timer.acknowledged, steady(now)))


def grace_left_s(timer: Timer, now: float) -> float:
    """Return the time until the packets from before a step have arrived; infinite while a node lacks it."""
    return timer.acknowledged + SHORT_RETIRE_GRACE_S - steady(now)


def advance(
    network: types.Network,
    up: Mapping[str, types.Node],
    acks: Mapping[str, Ack],
    now: float,
    *,
    timer: Timer,
    deadline_s: float,
    unsure: Collection[str],
    is_switched: bool,
) -> types.Network | None:
    """Return the network after the steps that are possible now, or None if there is none.

    `timer` is from `observe`. `unsure` has the workers that may have the network in an earlier step.
    `is_switched` says that some worker, on the network or not, has switched it to ESP.
    """
    changed, stage = types.Network(), stage_of(network)
    changed.CopyFrom(network)
    has_drained = grace_left_s(timer, now) <= 0
    if has_drained or steady(now) >= timer.began + deadline_s:
        del changed.former_mtus[:]
    if stage is Stage.PLAIN:
        if is_switched:
            start_encrypting(changed, now)
    elif stage is Stage.PREPARED:
        if not awaited(network, up, acks):
            _enter(changed, SWITCH, now)
    elif stage is Stage.SWITCHED:
        if has_drained:
            _enter(changed, RETIRE, now)
    elif not network.encrypted and (network.encrypting.phase == STABLE or timer.acknowledged < math.inf):
        _finish(changed, unsure, now)
    return changed if changed != network else None


def _finish(network: types.Network, missed: Collection[str], now: float) -> None:
    if missed:
        network.encrypting.CopyFrom(types.Encrypting(phase=STABLE, missed_node_ids=sorted(missed)))
        return
    network.ClearField("encrypting")
    network.encrypted, network.options[ENCRYPTED], network.port = True, "", encrypted_port(network)
    network.encrypted_at.CopyFrom(stamp(now))


def _enter(network: types.Network, phase: types.RotationPhase.ValueType, now: float) -> None:
    network.encrypting.phase = phase
    _take_step(network, now)


def _take_step(network: types.Network, now: float) -> None:
    # By the clock, so that a restored state repeats no number that a node has acknowledged.
    network.step = max(network.step + 1, int(now * 1000))
