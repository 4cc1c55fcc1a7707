"""Owners' signed deltas are stored and relayed unchanged."""

from ipaddress import ip_address as ip_of
from random import Random

from tests.sim.cluster import MANAGERS_KEY, NETWORK, pair_key, scope_epochs

from swarmnet.core.network.endpoints import Endpoint, mac_of, public_key, sign
from swarmnet.core.network.gossip.protocol import Gossip
from swarmnet.core.network.gossip.table import SignedDeltas
from swarmnet.core.network.keys.vouchers import vouch
from swarmnet.core.secret import SecretBytes

LATER_KEY = SecretBytes(b"later" + bytes(27))
NAMES = ("a", "b", "c")


def test_deltas_cover_any_range_up_to_the_end() -> None:
    deltas = SignedDeltas()
    for since, until in ((0, 5), (5, 7), (9, 12), (7, 9)):
        deltas.add(since, until, bytes([since, until]))
    assert deltas.between(0, 12) == [b"\0\5", b"\5\7", b"\7\t", b"\t\f"]
    assert deltas.between(6, 12) == [b"\5\7", b"\7\t", b"\t\f"]
    assert deltas.between(12, 12) == []
    assert deltas.between(0, 13) is None


def test_range_with_a_gap_is_unavailable() -> None:
    deltas = SignedDeltas()
    deltas.add(0, 5, b"")
    deltas.add(6, 8, b"")
    assert deltas.between(0, 8) is None


def test_full_row_replaces_earlier_deltas() -> None:
    deltas = SignedDeltas()
    for since, until in ((0, 5), (5, 7), (0, 9), (9, 10)):
        deltas.add(since, until, bytes([until]))
    assert (len(deltas), deltas.between(5, 10)) == (2, [b"\t", b"\n"])


class Trio:
    """Three nodes, each with its own signature verifier."""

    def __init__(self) -> None:
        self.cores: dict[str, Gossip] = {}
        self.now = 0.0
        self.key = MANAGERS_KEY
        self.pair_keys = {name: pair_key(name) for name in NAMES}

    def address(self, name: str) -> str:
        return f"192.0.2.{NAMES.index(name) + 1}:7946"

    def start(self, name: str, *ips: str) -> None:
        key, started_ms = self.pair_keys[name], int(1000 * self.now) + 1
        core = self.cores[self.address(name)] = Gossip(
            name,
            self.address(name),
            boot=started_ms,
            started_ms=started_ms,
            randomness=Random(1),
            pair_key=key,
            meta=b"",
        )
        core.set_endpoint_key(public_key(self.key))
        self.vouch(name)
        core.set_epochs(scope_epochs("gossip", 1))
        core.set_epochs(scope_epochs(NETWORK, 1))
        core.set_peers(NETWORK, frozenset(NAMES))
        core.start(self.now)
        self.publish(name, *ips)
        core.join([(each, self.address(each)) for each in NAMES if each != name])

    def vouch(self, name: str) -> None:
        mine, public = self.pair_keys[name], {each: key.public for each, key in self.pair_keys.items()}
        voucher = vouch(self.key, name, mine.public, mine.signing_key)
        self.cores[self.address(name)].set_pair_keys(voucher, public)

    def publish(self, name: str, *ips: str) -> None:
        made = [Endpoint(NETWORK, f"{name}-{ip}", ip_of(ip), mac_of(ip), name) for ip in ips]
        signed = [(each, sign(self.key, each)) for each in made]
        self.cores[self.address(name)].publish(NETWORK, signed, self.now)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now += 0.05
            for core in list(self.cores.values()):
                core.tick(self.now)
                out = core.take()
                for to, datagram in out.datagrams:
                    if to in self.cores:
                        self.cores[to].receive(datagram, self.now)
                for sync in out.syncs:
                    target, request = self.cores.get(sync.address), core.sync_begun(sync.ticket, bytes(16))
                    reply = target.receive_sync(request, bytes(16), self.now) if target and request else None
                    core.sync_answered(sync.ticket, reply, self.now)


def test_node_that_joins_after_a_signing_key_rotation_gets_all_endpoints() -> None:
    trio = Trio()
    for name in ("a", "b"):
        trio.start(name, "10.0.0.1", "10.0.0.2")
    trio.run(3.0)
    trio.publish("a", "10.0.0.2")
    trio.publish("b")
    trio.run(1.0)
    both, trio.key = (public_key(MANAGERS_KEY), public_key(LATER_KEY)), LATER_KEY
    for core in trio.cores.values():
        core.set_endpoint_key(*both)
    for name in ("a", "b"):
        trio.vouch(name)
    trio.run(1.0)
    trio.publish("a", "10.0.0.2")  # the managers re-sign endpoints one by one
    trio.run(1.0)
    for core in trio.cores.values():
        core.set_endpoint_key(public_key(LATER_KEY))
    trio.run(2.0)
    trio.start("c", "10.0.0.1", "10.0.0.2")
    trio.run(6.0)
    late = trio.cores[trio.address("c")]
    assert [each.id for each in late.endpoints(NETWORK)] == ["a-10.0.0.2"]
    digests = {core._networks[NETWORK].digest for core in trio.cores.values()}
    assert len(digests) == 1


def test_endpoints_from_before_a_reboot_are_removed_by_the_first_sync() -> None:
    """The node signed them with the pair key of its previous boot."""
    trio = Trio()
    trio.start("a", "10.0.0.1")
    trio.start("b")
    trio.run(3.0)
    other = trio.cores[trio.address("b")]
    assert [each.id for each in other.endpoints(NETWORK)] == ["a-10.0.0.1"]
    trio.pair_keys["a"] = pair_key("later")
    trio.start("a")
    trio.run(1.0)
    assert not other.endpoints(NETWORK)
    assert "dropped_not_the_owners" not in trio.cores[trio.address("a")].counters()
