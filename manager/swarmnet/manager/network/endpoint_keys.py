"""The managers' signatures of endpoints, and how the key that makes them is replaced.

    the present key signs
      |  a manager went that knew it, the swarm was restored, its root replaced, or it reached version 0.3
    the next key is told to all workers                 for TOLD_S
      |
    it signs, also anew whatever its predecessor did    both are believed, for BELIEVED_S at least
      |
    the former key counts for nothing any more

All of it is in the replicated state, so whoever leads goes on with it. What release 0.1.0 has signed has
no number (core/network/endpoints.py), and is signed anew, too.
"""

from __future__ import annotations

import secrets
from collections import defaultdict, deque
from collections.abc import Sequence
from ipaddress import ip_address
from itertools import chain
from typing import Final

import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.ids import NO_SERVICE, service_mark
from swarmnet.core.moment import steady
from swarmnet.core.network.addresses import bare
from swarmnet.core.network.endpoints import Endpoint, public_key, sign_all
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.calls import ID_KEY_BYTES
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import seconds, stamp
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.loops.loop import AGAIN, Batch

log = structlog.get_logger()

KINDS: Final = (types.Cluster,)
TOLD_S: Final = 10.0
"""An assignment takes moments; a worker that hears an endpoint before the key asks for it again in
seconds."""
BELIEVED_S: Final = 60.0
"""After this time every worker has been given the new signatures, and gossip has spread them."""
_TASKS_AT_ONCE: Final = 500
"""Tasks that one pass looks at: it holds up everything else on the leader, and a new one has to look at
all."""
_ERA_BITS: Final = 40
"""The bits of an endpoint's number that are left to the versions of one era: a century at 300 changes a
second."""


def sign_endpoints(transaction: Transaction, tasks: Sequence[types.Task]) -> None:
    """Sign the endpoints of these tasks, which are about to be put. Those of a network are signed together:
    nobody else is shown as much as a hash of them.

    The number is above that of every change of a task so far, so also above the one that whoever had an
    address before was given.
    """
    cluster, held = transaction.cluster(), secrets_of(transaction)
    number = (cluster.endpoint_keys.era << _ERA_BITS) + transaction.version(types.Task) + 1
    places: dict[str, list[tuple[types.Attachment, Endpoint]]] = defaultdict(list)
    for task in tasks:
        if _imitates_service(transaction, task):
            log.warning(
                "not signing an attachment whose id ends like a service's",
                task=task.meta.id,
                node=task.node_id,
            )
            for place in task.attachments:
                place.ClearField("signature")
            continue
        for place in task.attachments:
            ip = ip_address(bare(place.address))
            endpoint = Endpoint(place.network_id, task.meta.id, ip, place.mac, task.node_id, number=number)
            places[place.network_id].append((place, endpoint))
    key = SecretBytes(held.endpoint_private_key)
    for pairs in places.values():
        signatures = sign_all(key, [endpoint for _, endpoint in pairs])
        for (attachment, _), signature in zip(pairs, signatures, strict=True):
            attachment.signature, attachment.signed_by = signature, cluster.endpoint_keys.number + 1


def _imitates_service(transaction: Transaction, task: types.Task) -> bool:
    """Report whether workers would count this attachment as a task of a service. Before cluster version 0.3 a
    worker can choose the id of its attachment."""
    mark = service_mark(task.meta.id)
    if task.service_id or mark == NO_SERVICE:
        return False
    return any(service_mark(id_) == mark for id_ in transaction.ids(types.Service))


def replace_endpoint_key(transaction: Transaction, now: float, *, older_state: bool = False) -> None:
    """Begin to replace the key that signs endpoints; a key that is about to take over is replaced itself.
    `older_state`: numbers begin above all that may have been given since."""
    cluster, held = transaction.edit(transaction.cluster()), transaction.edit(secrets_of(transaction))
    held.next_endpoint_private_key = Ed25519PrivateKey.generate().private_bytes_raw()
    keys = cluster.endpoint_keys
    keys.next_public_key = public_key(SecretBytes(held.next_endpoint_private_key))
    keys.changed_at.CopyFrom(stamp(now))
    keys.era += older_state
    transaction.put(cluster)
    transaction.put(held)


class EndpointKeys:
    """The leader's part."""

    def __init__(self) -> None:
        self._signed_by = 0
        """The number of the key that has signed all endpoints, except for those of the tasks in `_left`."""
        self._unsigned: deque[str] = deque()
        self._began = 0, 0.0
        """When the step in progress began: by the state, in microseconds, and by a clock that nobody sets."""

    def plan(self, transaction: Transaction, now: float) -> float | None:
        cluster = next(iter(transaction.scan(types.Cluster)), None)
        if cluster is None:
            return None
        if _needs_id_key(transaction, cluster):
            _create_id_key(transaction, now)
            return AGAIN
        keys = cluster.endpoint_keys
        if keys.next_public_key:
            if self._sign_some(transaction, keys.number + 1):
                return AGAIN
            if (left_s := self._left_s(keys, BELIEVED_S if keys.former_public_key else TOLD_S, now)) > 0:
                return now + left_s
            _switch(transaction, now)
            return AGAIN
        if self._sign_some(transaction, keys.number + 1):
            return AGAIN
        if keys.former_public_key:
            if (left_s := self._left_s(keys, BELIEVED_S, now)) > 0:
                return now + left_s
            changed = transaction.edit(cluster)
            changed.endpoint_keys.ClearField("former_public_key")
            transaction.put(changed)
            log.info("the former key of endpoints counts no more")
        return None

    def _left_s(self, keys: types.EndpointKeys, whole_s: float, now: float) -> float:
        at = keys.changed_at.ToMicroseconds()
        if self._began[0] != at:
            self._began = at, steady(now) - max(0.0, now - seconds(keys.changed_at))
        return self._began[1] + whole_s - steady(now)

    def _sign_some(self, transaction: Transaction, signed_by: int) -> bool:
        """Sign some endpoints anew; returns whether there may be more. Whatever is placed from now on is
        signed by the present key."""
        if self._signed_by != signed_by:
            self._signed_by = signed_by
            placement = transaction.get_index(Placement)
            self._unsigned = deque(chain.from_iterable(map(placement.tasks_of, placement.services())))
        batch, changed = Batch(), list[types.Task]()
        for _ in range(min(len(self._unsigned), _TASKS_AT_ONCE)):
            if batch.full:
                break
            task = transaction.peek(types.Task, id_ := self._unsigned.popleft())
            if task is not None and _is_signed_otherwise(task, signed_by):
                changed.append(transaction.edit(task))
                batch.add(task)
                self._unsigned.append(id_)  # until the state has it as signed: a commit may fail
        if changed:
            sign_endpoints(transaction, changed)
            for each in changed:
                transaction.put(each)
        return bool(self._unsigned)


def _needs_id_key(transaction: Transaction, cluster: types.Cluster) -> bool:
    held = transaction.peek(store.ClusterSecrets, cluster.meta.id)
    return held is not None and not held.id_key and is_enabled(transaction, Feature.KEYED_IDS)


def _create_id_key(transaction: Transaction, now: float) -> None:
    """End callers' choice of ids (core/store/calls.py). A worker may hold signatures for ids that it chose
    earlier,
    so the key that signs endpoints is replaced too."""
    held = transaction.edit(secrets_of(transaction))
    held.id_key = secrets.token_bytes(ID_KEY_BYTES)
    transaction.put(held)
    replace_endpoint_key(transaction, now)


def _is_signed_otherwise(task: types.Task, signed_by: int) -> bool:
    """Whether the task is on a node, and another key has signed its endpoints."""
    for each in task.attachments[:]:  # a slice takes half the time, and a new leader asks for each task
        if each.signed_by != signed_by and each.signature:
            return is_on_node(task)
    return False


def _switch(transaction: Transaction, now: float) -> None:
    cluster, held = transaction.edit(transaction.cluster()), transaction.edit(secrets_of(transaction))
    keys = cluster.endpoint_keys
    keys.former_public_key, cluster.endpoint_public_key = cluster.endpoint_public_key, keys.next_public_key
    held.endpoint_private_key = held.next_endpoint_private_key
    keys.number += 1
    keys.changed_at.CopyFrom(stamp(now))
    keys.ClearField("next_public_key")
    held.ClearField("next_endpoint_private_key")
    transaction.put(cluster)
    transaction.put(held)
    log.info("endpoints are signed with a new key", number=keys.number)
