"""An in-memory kernel for the real data path: XFRM driven by netlink messages, and links by name.

It stores the messages unchanged and returns them in dumps. `before` is called ahead of every change, so that
a test can check invariants or kill the worker.
"""

import errno
import struct
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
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
_KEY_AT: Final = 72
_REPLAY_ESN: Final = 23


@lru_cache(maxsize=1024)
def _sa_of(body: bytes) -> Sa | None:
    """Decode an SA. Results are cached because the invariants read all SAs before each change."""
    decoded = xfrm.read_sa(memoryview(body))
    return decoded[0] if decoded is not None else None


@lru_cache(maxsize=1024)
def _policy_of(body: bytes) -> Policy | None:
    return xfrm.read_policy(memoryview(body))


def _redacted(sa: bytearray) -> bytearray:
    key = bytes(attributes(memoryview(sa)[xfrm.SA_INFO_BYTES :])[_AEAD][_KEY_AT:])
    return sa.replace(key, bytes(len(key)))


def _advance_sequence(sa: bytearray, packets: int, used: dict[bytes, list[range]]) -> None:
    """Advance an SA's sequence number like xfrm_replay_overflow_esn. Fail if a number is reused."""
    fields = attributes(memoryview(sa)[xfrm.SA_INFO_BYTES :])
    key, numbers = bytes(fields[_AEAD]), fields[_REPLAY_ESN]
    low, _, high = struct.unpack_from("=III", numbers, 4)
    sent = high << 32 | low
    runs, now = used.setdefault(key, []), range(sent + 1, sent + packets + 1)
    is_new = all(run.stop <= now.start or now.stop <= run.start for run in runs)
    assert is_new, f"sequence number {sent + 1} is reused under one key"
    if runs and runs[-1].stop == now.start:
        now = range(runs.pop().start, now.stop)
    runs.append(now)
    struct.pack_into("=I", numbers, 4, now[-1] & 0xFFFFFFFF)
    struct.pack_into("=I", numbers, 12, now[-1] >> 32)


@dataclass
class FakeKernel:
    """The kernel state that survives a worker's process. `wipe` simulates a reboot."""

    before: Callable[[str], None] = lambda what: None
    in_lockdown: bool = False
    sas: dict[tuple[bytes, bytes], bytearray] = field(default_factory=dict)
    _put: dict[tuple[bytes, bytes], bytes] = field(default_factory=dict)
    """The same SAs as they were installed, without their advanced sequence numbers."""
    policies: dict[tuple[int, bytes], bytes] = field(default_factory=dict)
    networks: dict[str, tuple[NetworkLinks, dict[str, Forward]]] = field(default_factory=dict)
    sandboxes: dict[str, tuple[Interface, ...]] = field(default_factory=dict)
    egress: Gateway | None = None
    balancers: dict[str, Balancer] = field(default_factory=dict)

    def transmit(self, packets: int, used: dict[bytes, list[range]]) -> None:
        """Send `packets` packets through each outbound policy.

        `used` records the ranges of sequence numbers sent with each key. There can be several, because an SA
        starts at a random number if the key's earlier use is unknown (ledger.py).
        """
        for policy in self.seen_policies():
            sa = next(
                (sa for (_, spi), sa in self.sas.items() if policy.spi and spi == policy.spi.to_bytes(4)),
                None,
            )
            if sa is not None and policy.direction is Direction.OUT:
                _advance_sequence(sa, packets, used)

    def wipe(self) -> None:
        for table in (self.sas, self._put, self.policies, self.networks, self.sandboxes, self.balancers):
            table.clear()
        self.egress = None

    # The data path's XFRM socket

    def batch(self, messages: Sequence[Message]) -> list[NetlinkError | None]:
        return [self._apply(message) for message in messages]

    def dump(self, kind: int, body: bytes) -> list[memoryview]:
        if kind != xfrm.GET_SA:
            return [memoryview(each) for each in self.policies.values()]
        assert not body, "the kernel would log the bytes as leftover"
        return [memoryview(_redacted(each) if self.in_lockdown else each) for each in self.sas.values()]

    def ask(self, kind: int, body: bytes) -> list[memoryview]:
        """Return the SA with the id in `body`."""
        assert kind == xfrm.GET_SA
        if (sa := self.sas.get((body[:16], body[16:20]))) is None:
            raise NetlinkError(errno.ESRCH, text="")
        return [memoryview(sa)]

    def _apply(self, message: Message) -> NetlinkError | None:
        body = message.body
        match message.type:
            case xfrm.NEW_SA:
                self.before("put SA")
                key = (body[56:72], body[72:76])
                if key in self.sas:
                    return NetlinkError(errno.EEXIST, text="")
                self.sas[key], self._put[key] = bytearray(body), body
            case xfrm.DELETE_SA:
                self.before("drop SA")
                key = (body[:16], body[16:20])
                if self.sas.pop(key, None) is None:
                    return NetlinkError(errno.ESRCH, text="")
                del self._put[key]
            case xfrm.UPDATE_POLICY:
                self.before("put policy")
                self.policies[body[_DIRECTION_AT], body[:_SELECTOR_BYTES]] = body
            case xfrm.DELETE_POLICY:
                self.before("drop policy")
                (direction,) = struct.unpack_from("=B", body, _SELECTOR_BYTES + 4)
                if self.policies.pop((direction, body[:_SELECTOR_BYTES]), None) is None:
                    return NetlinkError(errno.ENOENT, text="")
        return None

    def seen_sas(self) -> list[Sa]:
        return [sa for each in self._put.values() if (sa := _sa_of(each)) is not None]

    def seen_policies(self) -> list[Policy]:
        return [policy for each in self.policies.values() if (policy := _policy_of(each)) is not None]

    # The data path's links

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
        self.before("build egress")
        self.egress = wanted

    def remove_egress(self) -> None:
        self.before("remove egress")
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

    # The data path's load balancers

    def put(self, task: str, balancer: Balancer) -> None:
        self.balancers[task] = balancer

    def updating(self) -> AbstractContextManager[None]:
        return nullcontext()

    def forget(self, task: str) -> None:
        self.balancers.pop(task, None)

    def read(self, tasks: Iterable[str]) -> dict[str, Balancer]:
        return {task: self.balancers[task] for task in tasks if task in self.balancers}
