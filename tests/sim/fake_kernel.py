"""A host's kernel in memory, for the data path as it is: XFRM by its netlink messages, links by their names.

It takes the messages byte for byte, keeps what they say, and gives it back in a dump. `before` is called
ahead of every change: a test may look there, or end the worker.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from swarmnet.core.network.datapath.balancing import Balancer
from swarmnet.core.network.datapath.egress import Gateway
from swarmnet.core.network.datapath.interface import Interface
from swarmnet.core.network.datapath.layout import Forward, NetworkLinks
from swarmnet.core.network.datapath.xfrm import Direction, Policy, Sa
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.netlink.netlink import Message, NetlinkError, attributes
from swarmnet.worker.network.overlay.links import NetworkState

_SELECTOR_BYTES: Final = 56
_POLICY_BYTES: Final = 168
_DIRECTION_AT: Final = 160
_MTU: Final = 1500
_AEAD: Final = 18
_REPLAY_ESN: Final = 23


@lru_cache(maxsize=1024)
def _sa_of(body: bytes) -> Sa | None:
    """Kept, since the invariants look at all SAs before each change."""
    decoded = xfrm.read_sa(memoryview(body))
    return decoded[0] if decoded is not None else None


@lru_cache(maxsize=1024)
def _policy_of(body: bytes) -> Policy | None:
    return xfrm.read_policy(memoryview(body))


def _count_on(sa: bytearray, packets: int, used: dict[bytes, list[range]]) -> None:
    """What xfrm_replay_overflow_esn does for each packet. AssertionError for a number sent before."""
    fields = attributes(memoryview(sa)[xfrm.SA_INFO_BYTES :])
    key, numbers = bytes(fields[_AEAD]), fields[_REPLAY_ESN]
    low, _, high = struct.unpack_from("=III", numbers, 4)
    sent = high << 32 | low
    runs, now = used.setdefault(key, []), range(sent + 1, sent + packets + 1)
    is_new = all(run.stop <= now.start or now.stop <= run.start for run in runs)
    assert is_new, f"sequence number {sent + 1} comes twice under one key"
    if runs and runs[-1].stop == now.start:
        now = range(runs.pop().start, now.stop)
    runs.append(now)
    struct.pack_into("=I", numbers, 4, now[-1] & 0xFFFFFFFF)
    struct.pack_into("=I", numbers, 12, now[-1] >> 32)


@dataclass
class FakeKernel:
    """What survives the worker's process; `wipe` is the host's reboot."""

    before: Callable[[str], None] = lambda what: None
    sas: dict[tuple[bytes, bytes], bytearray] = field(default_factory=dict)
    _put: dict[tuple[bytes, bytes], bytes] = field(default_factory=dict)
    """The same SAs as they came, without what was counted since."""
    policies: dict[tuple[int, bytes], bytes] = field(default_factory=dict)
    networks: dict[str, tuple[NetworkLinks, dict[str, Forward]]] = field(default_factory=dict)
    sandboxes: dict[str, tuple[Interface, ...]] = field(default_factory=dict)
    egress: Gateway | None = None
    balancers: dict[str, Balancer] = field(default_factory=dict)

    def transmit(self, packets: int, used: dict[bytes, list[range]]) -> None:
        """So many packets leave by each policy. `used`: the sequence numbers sent by each key, in runs: where
        nobody knows how far a key was used, an SA begins at a random number (ledger.py)."""
        for policy in self.seen_policies():
            sa = next(
                (sa for (_, spi), sa in self.sas.items() if policy.spi and spi == policy.spi.to_bytes(4)),
                None,
            )
            if sa is not None and policy.direction is Direction.OUT:
                _count_on(sa, packets, used)

    def wipe(self) -> None:
        for table in (self.sas, self._put, self.policies, self.networks, self.sandboxes, self.balancers):
            table.clear()
        self.egress = None

    # As the data path's XFRM socket

    def batch(self, messages: Sequence[Message]) -> list[NetlinkError | None]:
        return [self._take(message) for message in messages]

    def dump(self, kind: int, body: bytes) -> list[memoryview]:
        bodies: Iterable[bytes | bytearray] = (
            self.sas.values() if kind == xfrm.GET_SA else self.policies.values()
        )
        return [memoryview(each) for each in bodies]

    def ask(self, kind: int, body: bytes) -> list[memoryview]:
        """The SA with that id."""
        assert kind == xfrm.GET_SA
        if (sa := self.sas.get((body[:16], body[16:20]))) is None:
            raise NetlinkError(errno.ESRCH)
        return [memoryview(sa)]

    def _take(self, message: Message) -> NetlinkError | None:
        body = message.body
        match message.type:
            case xfrm.NEW_SA:
                self.before("put SA")
                key = (body[56:72], body[72:76])
                if key in self.sas:
                    return NetlinkError(errno.EEXIST)
                self.sas[key], self._put[key] = bytearray(body), body
            case xfrm.DELETE_SA:
                self.before("drop SA")
                key = (body[:16], body[16:20])
                if self.sas.pop(key, None) is None:
                    return NetlinkError(errno.ESRCH)
                del self._put[key]
            case xfrm.UPDATE_POLICY:
                self.before("put policy")
                self.policies[body[_DIRECTION_AT], body[:_SELECTOR_BYTES]] = body
            case xfrm.DELETE_POLICY:
                self.before("drop policy")
                (direction,) = struct.unpack_from("=B", body, _SELECTOR_BYTES + 4)
                if self.policies.pop((direction, body[:_SELECTOR_BYTES]), None) is None:
                    return NetlinkError(errno.ENOENT)
        return None

    def seen_sas(self) -> list[Sa]:
        return [sa for each in self._put.values() if (sa := _sa_of(each)) is not None]

    def seen_policies(self) -> list[Policy]:
        return [policy for each in self.policies.values() if (policy := _policy_of(each)) is not None]

    # As the data path's links

    def underlay_mtu(self, address: str) -> int | None:
        return _MTU

    def names(self, prefix: str) -> list[str]:
        return [name for name in (*self.networks, *self.sandboxes) if name.startswith(prefix)]

    def read_network(self, name: str) -> NetworkState:
        links, forwards = self.networks[name]
        return NetworkState(links, dict(forwards), {})

    def read_egress(self) -> tuple[Gateway | None, NetworkState]:
        return self.egress, NetworkState(None, {}, {})

    def build_egress(self, wanted: Gateway) -> None:
        self.before("build way out")
        self.egress = wanted

    def remove_egress(self) -> None:
        self.before("remove way out")
        self.egress = None

    def read_sandbox(self, name: str, networks: object) -> tuple[Interface, ...]:
        return self.sandboxes[name]

    def build_network(self, name: str, wanted: NetworkLinks) -> None:
        self.before("build network")
        self.networks[name] = (wanted, {})

    def remove_network(self, name: str) -> None:
        self.before("remove network")
        self.networks.pop(name, None)

    def put_forwards(self, name: str, forwards: Sequence[Forward]) -> list[NetlinkError | None]:
        self.networks[name][1].update({each.ip: each for each in forwards})
        return [None] * len(forwards)

    def drop_forwards(self, name: str, forwards: Sequence[Forward]) -> list[NetlinkError | None]:
        for forward in forwards:
            self.networks[name][1].pop(forward.ip, None)
        return [None] * len(forwards)

    def build_sandbox(self, name: str, interfaces: Sequence[Interface]) -> None:
        self.before("build task")
        self.sandboxes[name] = tuple(interfaces)

    def remove_sandbox(self, name: str) -> None:
        self.before("remove task")
        self.sandboxes.pop(name, None)
        self.balancers.pop(name, None)

    # As the data path's balancers

    def put(self, task: str, balancer: Balancer) -> None:
        self.balancers[task] = balancer

    def read(self, tasks: Iterable[str]) -> dict[str, Balancer]:
        return {task: self.balancers[task] for task in tasks if task in self.balancers}
