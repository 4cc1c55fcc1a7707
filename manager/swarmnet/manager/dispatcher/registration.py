"""Worker registration: the checks on a hello, and the update of the node object.

A node identity belongs to one host, and a data path address to one node. If a machine is cloned, or a
snapshot is started while the original runs, the host with the open session keeps the identity. The duplicate
is refused, and an event alerts operators.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import ip_address
from itertools import chain
from typing import Final, NamedTuple

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.compat.version import check_supported, supported_version
from swarmnet.core.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    PermissionDenied,
    SwarmnetError,
)
from swarmnet.core.identity.listed_keys import Credential, awaits_report, confirm_node_key
from swarmnet.core.ids import check_name
from swarmnet.core.network.gossip.wire_ids import Malformed, check_address
from swarmnet.core.network.keys.pair_key import check_public, check_signing_key
from swarmnet.core.store.events import DUPLICATE
from swarmnet.core.store.state import State, Transaction
from swarmnet.manager.cluster.cluster_version import guard_admission
from swarmnet.manager.cluster.node_names import claim_name
from swarmnet.manager.dispatcher.liveness import Changes
from swarmnet.manager.network.derivations import keep_unpaired, list_if_unsigned

log = structlog.get_logger()

_LONGEST_HOSTNAME: Final = 253
_LARGEST_HELLO_BYTES: Final = 64 * 1024

RETURN_S: Final = 3.0
"""The time that a node's current host has to answer once another host claims the node. A worker answers
immediately, and reconnects within moments after a leader change.
"""
RETURN_BEATS: Final = 0.5
"""The same as a fraction of the heartbeat period, if that is shorter. A worker that only changed its address
is thus admitted long before it is marked down.
"""
_PROOF_S: Final = 1.0
"""A message that arrives this long after a duplicate's refusal was not in flight, so its host is alive."""
QUIET_S: Final = 60.0
"""A duplicate that has not retried for this long is gone. A worker retries every few seconds."""


class Location(NamedTuple):
    """A worker's hostname and addresses, which distinguish a host from a clone with the same identity."""

    hostname: str
    gossip_address: str
    data_path_address: str

    def __str__(self) -> str:
        return f"{self.hostname} at {self.data_path_address}"


def claimed_location(hello: dispatcher.Hello) -> Location:
    return Location(hello.hostname, hello.gossip_address, hello.data_path_address)


def stored_location(node: types.Node) -> Location | None:
    """Return the node's stored location. Return None, so that any host may claim it, if it is new or down."""
    if node.state == types.NODE_STATE_DOWN or not node.data_path_address:
        return None
    return Location(node.hostname, node.address, node.data_path_address)


@dataclass(slots=True)
class _Duplicate:
    """A host that was refused because another host is connected with the same node identity.

    `proven` means that the connected host has answered since, so both hosts are running.
    """

    location: Location
    first: float
    last: float
    answered_at: float = 0.0
    """The time of the other host's last message since the refusal."""
    proven: bool = False
    reported: bool = False

    @property
    def message(self) -> str:
        return (
            f"another host has the identity of this node, too: {self.location}. "
            "On the copy, run `swarmnet swarm leave --force` and join again."
        )


class DuplicateDetector:
    """Detects two hosts that use one node identity. Times are seconds on a monotonic clock.

    `ask` probes a node's session. `on_proof` is called when `plan` has a duplicate to report.
    """

    def __init__(self, ask: Callable[[str], None], on_proof: Callable[[], None]) -> None:
        self._ask = ask
        self._on_proof = on_proof
        self._locations: dict[str, Location] = {}
        """The location of each node's newest session."""
        self._duplicates: dict[str, _Duplicate] = {}

    def begin(self) -> None:
        """Forget the known duplicate hosts. Called when this manager becomes the leader."""
        self._duplicates.clear()

    @contextmanager
    def occupying(
        self, node_id: str, location: Location, recorded: Location | None, now: float, period_s: float
    ) -> Iterator[None]:
        """Record the host of a node's session for the duration of the context.

        Raise FailedPrecondition if another host is connected with the same node identity.
        """
        holder = self._locations.get(node_id, recorded)
        if recorded is not None and holder is not None and holder != location:
            self._contest(node_id, location, holder, now, min(RETURN_S, RETURN_BEATS * period_s))
        self._locations[node_id] = location
        try:
            yield
        finally:
            if self._locations.get(node_id) is location:
                del self._locations[node_id]

    def record_contact(self, node_id: str, now: float) -> None:
        """Record that the node sent a message in its session."""
        if (other := self._duplicates.get(node_id)) is None:
            return
        other.answered_at = now
        if not other.proven and now >= other.first + _PROOF_S:
            other.proven = True
            log.warning("two hosts have the identity of one node", node=node_id, other=str(other.location))
            self._on_proof()

    def plan(self, transaction: Transaction, now: float) -> float | None:
        """Report each host that duplicates a node's identity. Return when to run again, or None.

        It is reported once as an event, and in the node's status message for as long as it retries.
        """
        for node_id in list(self._duplicates):
            if not self._report(transaction, node_id, self._duplicates[node_id], now):
                del self._duplicates[node_id]
        return min((each.last + QUIET_S for each in self._duplicates.values()), default=None)

    def _contest(
        self, node_id: str, location: Location, holder: Location, now: float, return_s: float
    ) -> None:
        """Raise FailedPrecondition for a node's new host, unless its old host was silent for `return_s`."""
        other = self._duplicates.setdefault(node_id, _Duplicate(location, now, now))
        other.last = now
        if not other.proven and now >= max(other.first, other.answered_at) + return_s:
            del self._duplicates[node_id]
            return
        self._ask(node_id)
        raise FailedPrecondition(
            f"node {node_id} is connected from another host: {holder}",
            hint="If this host is a copy, run `swarmnet swarm leave --force` here and join again. "
            "A host that only changed its name or address is admitted within seconds.",
        )

    def _report(self, transaction: Transaction, node_id: str, other: _Duplicate, now: float) -> bool:
        """Update the node's duplicate warning. Return False once the duplicate is gone and the warning is
        cleared.
        """
        node = transaction.peek(types.Node, node_id)
        if node is None:
            return False
        over, shown = now >= other.last + QUIET_S, node.message == other.message
        other.reported |= shown
        if over and not shown:
            return False
        if node.state == types.NODE_STATE_READY and other.proven and over is shown:
            changed = transaction.edit(node)
            changed.message = "" if over else other.message
            transaction.put(changed)
            if not other.reported:
                transaction.add_event(_event(node, other))
        return True


def _event(node: types.Node, other: _Duplicate) -> types.Event:
    return types.Event(
        type=types.EVENT_TYPE_NODE,
        action=DUPLICATE,
        subjects=[types.EventSubject(id=node.meta.id, name=node.hostname)],
        nodes=[node.meta.id],
        reason=other.message,
        attributes={"hostname": other.location.hostname, "address": other.location.data_path_address},
    )


class DataPathAddresses:
    """An index of the live workers' data path addresses, as packed bytes. `changes` keeps it current."""

    def __init__(self, state: State, changes: Changes) -> None:
        self._state = state
        self._changes = changes
        self._of: dict[str, bytes] = {}
        self._at: dict[bytes, set[str]] = {}
        self._with_length: dict[int, dict[str, None]] = {4: {}, 16: {}}
        """Worker ids by the length of their address, which gives the IP version."""
        self._transaction: Transaction | None = None
        self._claimed: dict[str, bytes] = {}
        """The addresses claimed in `_transaction`, which may register many nodes."""
        self._read(node.meta.id for node in state.all(types.Node))

    def claim(self, transaction: Transaction, node_id: str, address: str) -> None:
        """Reserve the data path address for the node.

        Raise AlreadyExists if another node has it, and InvalidArgument if another node uses the other IP
        version.
        """
        self.catch_up()
        if transaction is not self._transaction:
            self._transaction, self._claimed = transaction, {}
        wanted = ip_address(address).packed
        for other_id in self._candidates(wanted):
            other = self._claimed.get(other_id, self._of.get(other_id))
            if other_id != node_id and other is not None and (other == wanted or len(other) != len(wanted)):
                raise self._refusal(address, other_id, taken=other == wanted)
        self._claimed[node_id] = wanted

    def _candidates(self, wanted: bytes) -> Iterator[str]:
        """Yield the ids of nodes whose address may conflict with `wanted`: equal, or another IP version."""
        others = (ids for length, ids in self._with_length.items() if length != len(wanted))
        return chain(self._claimed, self._at.get(wanted, ()), *others)

    def _refusal(self, address: str, other_id: str, *, taken: bool) -> SwarmnetError:
        other = self._state.get(types.Node, other_id) or types.Node()
        if taken:
            return AlreadyExists(
                f"data path address {address} is already used by node {other.hostname} ({other_id})",
                hint="Give this worker an address of its own with --data-path-addr, or remove the other "
                f"node: `swarmnet node rm --force {other_id}`.",
            )
        return InvalidArgument(
            f"data path address {address} is of another IP version than {other.data_path_address} "
            f"of node {other.hostname} ({other_id})",
            hint="Set --data-path-addr so that all workers use the same IP version.",
        )

    def catch_up(self) -> None:
        """Update the address index from pending node changes. Call regularly, so that they do not pile up."""
        events = self._changes()
        if events is None:
            self._read(self._of.keys() | {node.meta.id for node in self._state.all(types.Node)})
        else:
            found = (event.new if event.new is not None else event.old for event in events)
            self._read({each.meta.id for each in found if each is not None})

    def _read(self, node_ids: Iterable[str]) -> None:
        """Reload the addresses of these nodes from the state."""
        for node_id in node_ids:
            node = self._state.get(types.Node, node_id)
            now = _address_of(node) if node is not None else None
            if (before := self._of.pop(node_id, None)) is not None and before != now:
                self._at[before].discard(node_id)
                if not self._at[before]:
                    del self._at[before]
                del self._with_length[len(before)][node_id]
            if now is not None:
                self._of[node_id] = now
                self._at.setdefault(now, set()).add(node_id)
                self._with_length[len(now)][node_id] = None


def _address_of(node: types.Node) -> bytes | None:
    """Return the node's packed data path address, or None unless it is a registered worker and not down."""
    if node.role != types.ROLE_WORKER or node.state == types.NODE_STATE_DOWN or not node.data_path_address:
        return None
    return ip_address(node.data_path_address).packed


def check_hello(hello: dispatcher.Hello) -> None:
    check_name(hello.hostname, "host", longest=_LONGEST_HOSTNAME)
    check_size(hello)
    try:
        if hello.pair_key:
            check_public(hello.pair_key)
        if hello.signing_key:
            check_signing_key(hello.signing_key)
    except ValueError as error:
        sizes = f"{len(hello.pair_key)} and {len(hello.signing_key)} bytes"
        raise InvalidArgument(f"the worker sent a bad pair key or signing key of {sizes}: {error}") from None
    try:
        if getattr(ip_address(hello.data_path_address), "scope_id", None):
            raise ValueError("the data path address has an IPv6 zone (%), which other hosts cannot use")
        check_address(hello.gossip_address)
    except (ValueError, Malformed) as error:
        raise InvalidArgument(
            f"bad addresses: gossip {hello.gossip_address!r}, data path {hello.data_path_address!r}",
            hint="Start the worker with addresses of its host: --advertise-addr and --data-path-addr.",
        ) from error


def check_size(description: dispatcher.Hello | types.NodeCapabilities) -> None:
    if description.ByteSize() > _LARGEST_HELLO_BYTES:
        raise InvalidArgument(
            f"a worker's description of {description.ByteSize()} bytes is above the limit of "
            f"{_LARGEST_HELLO_BYTES}",
            hint="Keep fewer images in the worker's image store.",
        )


def register(
    transaction: Transaction, node_id: str, hello: dispatcher.Hello, credential: Credential | None = None
) -> bool:
    """Store the description from a worker's registration and mark it ready. Return False if it is unknown."""
    node = transaction.get(types.Node, node_id)
    if node is None or node.role != types.ROLE_WORKER:
        return False
    changed = transaction.edit(node)
    changed.hostname = hello.hostname
    if changed.hostname != node.hostname or node.demoted:
        claim_name(transaction, changed)
    changed.address = hello.gossip_address
    changed.data_path_address = hello.data_path_address
    changed.data_path_udp = hello.data_path_udp
    if gets_first_key(node, hello):
        keep_unpaired(transaction, node_id)
    changed.pair_key = hello.pair_key
    changed.signing_key = hello.signing_key
    changed.signs_hello = bool(hello.proof)
    list_if_unsigned(transaction, changed)
    changed.capabilities.CopyFrom(hello.capabilities)
    changed.state = types.NODE_STATE_READY
    changed.message = ""
    changed.fenced = changed.demoted = changed.stranded = False
    if credential is not None and awaits_report(node) and is_enabled(transaction, Feature.LISTED_KEYS):
        confirm_node_key(changed, credential, types.ROLE_WORKER)
    if changed != node:
        transaction.put(changed)
    return True


def gets_first_key(node: types.Node | None, hello: dispatcher.Hello) -> bool:
    """Report whether a known worker sends its first X25519 pair key, as after an upgrade from 0.1.0."""
    return node is not None and bool(hello.pair_key and not node.pair_key and node.data_path_address)


def check_admission(transaction: Transaction, node_id: str, hello: dispatcher.Hello) -> None:
    """Raise FailedPrecondition for a worker below the cluster version, and PermissionDenied for one that
    omits a key which it must have."""
    node = transaction.get(types.Node, node_id)
    if node is None or node.role != types.ROLE_WORKER:
        return
    described = types.Node(data_path_address=hello.data_path_address, pair_key=hello.pair_key)
    described.capabilities.cluster_version = hello.capabilities.cluster_version
    supported = supported_version(described)
    guard_admission(transaction, supported)
    check_supported(transaction, supported, f"worker {hello.hostname}")
    required = is_enabled(transaction, Feature.PAIR_KEYS_REQUIRED)
    for name, stored, sent in (
        ("pair key", node.pair_key, hello.pair_key),
        ("signing key", node.signing_key, hello.signing_key),
    ):
        if (required or stored) and not sent:
            raise PermissionDenied(
                f"worker {hello.hostname} sent no {name}, and may not fall back to keys that other members "
                "can derive: install swarmnet 0.2.0 or later on that host"
            )
