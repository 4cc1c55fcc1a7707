"""The hosts that a key rotation in a cluster store waits for.

A silent host may have lost only the store, and a rotation without it cuts off its containers. So a scheduled
rotation waits for it, for up to one more period. One that an operator or a host has asked for waits only
briefly, as for a restart of the worker or the store.
"""

import math
from collections.abc import Mapping
from typing import Final, NamedTuple

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.rotation import Ack
from swarmnet.core.network.kvstore.contents import Contents

BRIEF_SILENCE_S: Final = 30.0


class Waits(NamedTuple):
    hosts: frozenset[str]
    acks: Mapping[str, Ack]
    is_patient: bool
    """True if the rotation waits for a silent host beyond its ordinary deadline."""
    changes_in_s: float
    """The time until a brief silence becomes a long one."""


def waits_of(contents: Contents, scope: types.KeyScope, now: float) -> Waits:
    """Return the ids of the hosts that the scope's rotation waits for, and the present hosts' reports."""
    acks = _acks(contents, scope.meta.id)
    on_network = contents.hosts_on_network(scope.meta.id)
    silences = {each.id: contents.silent_for(each, now) for each in on_network}
    heard = {id_ for id_, silent_s in silences.items() if silent_s < BRIEF_SILENCE_S}
    long_silent = (each for each in on_network if each.id not in heard)
    spared = {e.id for e in long_silent if _may_wait(scope, acks) and _has_traffic(contents, scope, e)}
    left_s = (BRIEF_SILENCE_S - silences[id_] for id_ in heard if not contents.is_present(id_))
    return Waits(frozenset(heard | spared), acks, bool(spared), min(left_s, default=math.inf))


def have_next_pair_keys(contents: Contents, scope: types.KeyScope, host_ids: frozenset[str]) -> bool:
    """Report whether these hosts have published their keys for the epoch after the scope's newest.

    A host that was just upgraded has none yet. Its peers would acknowledge SAs that it then does not use.
    """
    published = contents.pair_keys.get((scope.meta.id, rotation.progress(scope)[0] + 1), {})
    return host_ids <= {contents.hosts[index].id for index in published}


def _may_wait(scope: types.KeyScope, acks: Mapping[str, Ack]) -> bool:
    current = rotation.number_of(scope, types.EPOCH_ROLE_CURRENT)
    is_needed = any(each.exhausted or each.retired >= current for each in acks.values())
    return rotation.is_routine(scope) and not scope.again and not is_needed


def _has_traffic(contents: Contents, scope: types.KeyScope, host: shared.SharedHost) -> bool:
    """Report whether a silent host may still have a live epoch, or an earlier rotation has cut it off."""
    oldest = scope.epochs[0]
    if oldest.derivation != types.KEY_DERIVATION_PAIRS:
        return True
    # A host publishes the key for an epoch once it has the one before.
    return host.index in contents.pair_keys.get((scope.meta.id, oldest.number + 1), {})


def _acks(contents: Contents, network_id: str) -> dict[str, Ack]:
    return {
        host.host_id: Ack(
            frozenset(each.installed), each.sending, each.exhausted, each.error, each.retired, each.absent
        )
        for host in contents.present.values()
        for each in host.scopes
        if each.scope == network_id
    }
