"""A node's flows by name, accumulated from kernel counters that can expire or start again."""

import json
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from swarmnet.api.v1 import flows_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.enforcement.ruleset import FLOW_LIFETIME_S

MAX_KEPT: Final = 8192


class FlowKey(NamedTuple):
    """The identity of a flow. Listings are sorted by it."""

    egress: bool
    destination: str
    source: str
    protocol: types.RuleProtocol.ValueType
    port: int
    verdict: flows_pb2.Verdict.ValueType


def source_of(service: str, service_id: str) -> str:
    """Return the source under which a service's egress flows are kept. Earlier releases stored the name."""
    return f"{service} {service_id}".rstrip()


def key_of(flow: flows_pb2.Flow) -> FlowKey:
    return FlowKey(flow.egress, flow.destination, flow.source, flow.protocol, flow.port, flow.verdict)


@dataclass(slots=True)
class FlowHistory:
    """The flows of one network, or all egress flows. Times are Unix seconds.

    The totals are stored with the kernel counts that they include, so an outdated copy counts nothing twice.
    """

    totals: dict[FlowKey, tuple[int, int]] = field(default_factory=dict)
    """The number of packets, and the time of the last one."""
    skipped: int = 0
    counted: dict[str, int] = field(default_factory=dict)
    """The last count of each kernel element by its key in hex, and of skipped packets under ""."""
    names: dict[int, str] = field(default_factory=dict)
    """The names of the identities that the kernel may have recorded. Empty once its table is given up."""
    lost_at: int = 0
    """The last time at which flows were found to be lost."""

    def observe(self, elements: Mapping[bytes, flows_pb2.Flow], skipped: int) -> None:
        """Add what the kernel has counted since the last call, given all its elements by their keys."""
        before, self.counted = self.counted, {}

        def increase(key: str, count: int) -> int:
            self.counted[key], last = count, before.get(key, 0)
            return count - last if count >= last else count

        self.skipped += increase("", skipped)
        for key, flow in elements.items():
            if packets := increase(key.hex(), flow.packets):
                self._add(key_of(flow), packets, flow.last_seen.seconds)

    def add(self, flows: Iterable[flows_pb2.Flow], skipped: int, service_id: str = "") -> None:
        self.skipped += skipped
        for flow in flows:
            key = key_of(flow)._replace(source=source_of(flow.source, service_id))
            self._add(key, flow.packets, flow.last_seen.seconds)

    def clear(self, services: Container[str] | None = None) -> None:
        """Forget all flows, or those from the named services. The kernel's counts stay accounted for."""
        kept = (
            () if services is None else (e for e in self.totals if e.source.partition(" ")[0] not in services)
        )
        self.totals = {key: self.totals[key] for key in kept}
        if not self.totals:
            self.skipped = self.lost_at = 0

    def follow(self, service_ids: Mapping[str, str]) -> None:
        """Forget the egress flows of former services of these names, given the present IDs by name."""
        for key in list(self.totals):
            name, _, id_ = key.source.partition(" ")
            if name in service_ids and id_ != service_ids[name]:
                packets, seen = self.totals.pop(key)
                if not id_:
                    self._add(key._replace(source=source_of(name, service_ids[name])), packets, seen)

    def trim(self, now: float) -> None:
        """Expire old flows, except learned ones. Beyond MAX_KEPT, evict the oldest of the largest sources."""
        self.totals = {
            key: total
            for key, total in self.totals.items()
            if key.verdict == flows_pb2.VERDICT_WOULD_DENY or total[1] > now - FLOW_LIFETIME_S
        }
        if len(self.totals) <= MAX_KEPT:
            return
        counts, ranks = Counter[object](), {}
        for key in sorted(self.totals, key=lambda each: -self.totals[each][1]):
            counts[key.source, key.verdict] += 1
            ranks[key] = counts[key.source, key.verdict]
        for key in sorted(ranks, key=ranks.__getitem__)[MAX_KEPT:]:
            self.skipped += self.totals.pop(key)[0] or 1

    def to_message(self) -> flows_pb2.NodeFlows:
        message = flows_pb2.NodeFlows(skipped_packets=self.skipped)
        if self.lost_at:
            message.lost_at.seconds = self.lost_at
        for key, (packets, seen) in self.totals.items():
            listed = key._replace(source=key.source.partition(" ")[0])
            message.flows.add(**listed._asdict(), packets=packets).last_seen.seconds = seen
        return message

    def encode(self) -> bytes:
        stored = {"skipped": self.skipped, "counted": self.counted, "lost_at": self.lost_at}
        return json.dumps({**stored, "names": self.names, "totals": list(self.totals.items())}).encode()

    def _add(self, key: FlowKey, packets: int, seen: int) -> None:
        total, before = self.totals.get(key, (0, 0))
        self.totals[key] = total + packets, max(before, seen)


def decode(data: bytes) -> FlowHistory:
    """Return an encoded history. Raise ValueError if it is damaged."""
    try:
        stored = json.loads(data)
        history = FlowHistory(
            {FlowKey(*key): (int(packets), int(seen)) for key, (packets, seen) in stored["totals"]},
            int(stored["skipped"]),
            {key: int(count) for key, count in stored["counted"].items()},
            {int(identity): str(name) for identity, name in stored["names"].items()},
            int(stored["lost_at"]),
        )
        history.to_message()  # checks types and ranges
    except (AttributeError, KeyError, OverflowError, TypeError) as error:
        raise ValueError(f"invalid flow history: {error!r}") from None
    return history
