"""The gossip I/O shell on real sockets: three workers and unauthenticated clients on loopback."""

import asyncio
import errno
import gc
import socket
import struct
from collections import Counter
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from tests.sim.cluster import MANAGERS_KEY, NETWORK, pair_key, scope_epochs, set_keys, signed
from tests.support.timeouts import NEVER_S, TIMEOUT_S
from tests.support.waiting import until_notified

from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.endpoints import public_key
from swarmnet.core.network.gossip import receipts
from swarmnet.core.network.gossip.limits import MAX_CONNECTIONS_PER_HOST
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.receipts import Applied, Withdrawal
from swarmnet.core.network.gossip.seal import CHALLENGE_BYTES
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.host.aio.disk_thread import DiskThread
from swarmnet.worker.network.gossip import syncs
from swarmnet.worker.network.gossip.datagrams import split_address
from swarmnet.worker.network.gossip.transport import Gossip
from swarmnet.worker.session.host_health import read_health


class Changes:
    """A `changed` callback that a test can wait on."""

    def __init__(self) -> None:
        self.networks: list[str] = []
        self._event = asyncio.Event()

    def __call__(self, network_id: str) -> None:
        self.networks.append(network_id)
        self._event.set()

    async def until(self, holds: Callable[[], bool]) -> None:
        await until_notified(self._event, holds)


def free_address() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


class Trio:
    def __init__(self) -> None:
        self.addresses = {name: free_address() for name in "abc"}
        self.changes = {name: Changes() for name in "abc"}
        self.nodes = {
            name: Gossip(
                name, address, address, self.changes[name], b"1.2." + name.encode(), pair_key=pair_key(name)
            )
            for name, address in self.addresses.items()
        }

    async def start(self) -> None:
        for name, node in self.nodes.items():
            await node.start()
            node.set_endpoint_key(public_key(MANAGERS_KEY))
            set_keys(node._core, name, "abc")
            node.set_epochs(scope_epochs(GOSSIP_SCOPE, 1))
            node.set_epochs(scope_epochs(NETWORK, 1))
            node.join(list(self.addresses.items()))
            node.set_peers(NETWORK, frozenset("abc"))
            node.publish(NETWORK, ())
            assert name in {member.node_id for member in node.members()}

    def knows(self, name: str, *ips: str) -> bool:
        return [str(each.ip) for each in self.nodes[name].endpoints(NETWORK)] == list(ips)


@pytest.fixture
async def trio() -> AsyncIterator[Trio]:
    made = Trio()
    await made.start()
    yield made
    for node in made.nodes.values():
        await node.stop()


async def test_endpoint_is_propagated_and_withdrawn(trio: Trio) -> None:
    trio.nodes["a"].publish(NETWORK, [signed("a", "10.0.1.3")])
    for name in "bc":
        await trio.changes[name].until(lambda name=name: trio.knows(name, "10.0.1.3"))  # type: ignore[misc]
    trio.nodes["a"].leave_network(NETWORK)
    for name in "bc":
        await trio.changes[name].until(lambda name=name: trio.knows(name))  # type: ignore[misc]
    assert trio.knows("a")


async def test_leaving_node_is_not_declared_dead(trio: Trio) -> None:
    trio.nodes["a"].publish(NETWORK, [signed("a", "10.0.1.3")])
    await trio.changes["b"].until(lambda: trio.knows("b", "10.0.1.3"))
    await trio.nodes["a"].leave()
    await trio.changes["b"].until(lambda: trio.knows("b"))
    assert State.DEAD not in {member.state for member in trio.nodes["b"].members()}


async def test_health_reports_each_members_version(trio: Trio, tmp_path: Path) -> None:
    trio.nodes["a"].publish(NETWORK, [signed("a", "10.0.1.3")])
    await trio.changes["b"].until(lambda: trio.knows("b", "10.0.1.3"))
    seen = (await read_health(tmp_path, trio.nodes["b"].members(), DiskThread(tmp_path))).members
    assert {each.node_id: each.version for each in seen}["a"] == "1.2.a"
    strange = Rumor("c", trio.addresses["c"], 1, State.ALIVE, meta=b"\x1b[2J")
    assert [
        each.version for each in (await read_health(tmp_path, [strange], DiskThread(tmp_path))).members
    ] == [""]


async def test_installed_reports_the_held_epochs() -> None:
    node = Gossip("a", "127.0.0.1:0", "127.0.0.1:7946", lambda _: None, pair_key=pair_key("a"), meta=b"")
    node.set_epochs(scope_epochs(NETWORK, 4, 5, current=4))
    assert node.installed(NETWORK) == ((4, 5), 4)
    node.forget(NETWORK)
    assert node.installed(NETWORK) == ((), 0)


async def test_junk_over_udp_is_dropped_and_counted(trio: Trio) -> None:
    before = trio.nodes["b"].members()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        for junk in (b"", b"x", bytes(1400), bytes(1401), bytes(60_000)):
            client.sendto(junk, split_address(trio.addresses["b"]))
    trio.nodes["a"].publish(NETWORK, [signed("a", "10.0.1.3")])
    await trio.changes["b"].until(lambda: trio.knows("b", "10.0.1.3"))
    counters = trio.nodes["b"].counters()
    assert counters["dropped_oversized"] == 2
    assert counters["dropped_malformed"] >= 2
    assert {m.node_id for m in before} <= {m.node_id for m in trio.nodes["b"].members()}


@pytest.mark.parametrize(
    ("junk", "counter"),
    [
        (struct.pack("!I", 0xFFFFFFFF), "dropped_connections"),
        (struct.pack("!I", 4 * 1024 * 1024 + 1), "dropped_connections"),
        (struct.pack("!I", 100) + bytes(100), "dropped_malformed"),
        (struct.pack("!I", 100) + bytes(10), "dropped_connections"),
        (b"GET", "dropped_connections"),
    ],
)
async def test_junk_over_tcp_closes_the_connection(trio: Trio, junk: bytes, counter: str) -> None:
    reader, writer = await asyncio.open_connection(*split_address(trio.addresses["b"]))
    writer.write(junk)
    writer.write_eof()
    async with asyncio.timeout(TIMEOUT_S):
        assert len(await reader.read()) == CHALLENGE_BYTES
    assert trio.nodes["b"].counters()[counter] == 1
    writer.close()


async def test_idle_connection_times_out(trio: Trio, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(syncs, "SYNC_TIMEOUT_S", 0.05)
    reader, writer = await asyncio.open_connection(*split_address(trio.addresses["b"]))
    async with asyncio.timeout(TIMEOUT_S):
        assert len(await reader.read()) == CHALLENGE_BYTES
    writer.close()


async def test_closing_the_listener_closes_a_connection_that_was_just_accepted() -> None:
    """A socket left to the garbage collector causes a ResourceWarning, which fails the test."""
    address = split_address(free_address())
    listener = syncs.Listener(*address, lambda *_: None, Counter())
    with socket.create_connection(address, TIMEOUT_S) as client:
        listener._accept()
        await listener.close()
        del listener
        await asyncio.sleep(0)  # the loop still holds the cancelled task
        gc.collect()
        assert client.recv(1) == b""


async def test_one_host_cannot_take_all_connections(trio: Trio) -> None:
    target = split_address(trio.addresses["b"])
    held = [await asyncio.open_connection(*target) for _ in range(MAX_CONNECTIONS_PER_HOST)]
    reader, writer = await asyncio.open_connection(*target)
    async with asyncio.timeout(TIMEOUT_S):
        assert await reader.read() == b""
    for _, connection in [*held, (reader, writer)]:
        connection.close()


async def test_accept_backs_off_without_file_descriptors(trio: Trio, monkeypatch: pytest.MonkeyPatch) -> None:
    tries = []

    def accept(listening: socket.socket) -> None:
        tries.append(listening)
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as full:
        full.setattr(socket.socket, "accept", accept)
        reader, writer = await asyncio.open_connection(*split_address(trio.addresses["b"]))
        for _ in range(100):
            await asyncio.sleep(0)
        assert 0 < len(tries) < 20
    async with asyncio.timeout(TIMEOUT_S):
        assert len(await reader.readexactly(CHALLENGE_BYTES)) == CHALLENGE_BYTES
    writer.close()


async def test_address_in_use_error_names_the_address_and_flag(trio: Trio) -> None:
    other = Gossip(
        "d", trio.addresses["a"], trio.addresses["a"], lambda _: None, pair_key=pair_key("a"), meta=b""
    )
    with pytest.raises(FailedPrecondition, match=trio.addresses["a"]) as refused:
        await other.start()
    assert "--gossip-addr" in refused.value.hint


@pytest.mark.parametrize(
    ("address", "parts"),
    [("10.0.0.1:7946", ("10.0.0.1", 7946)), ("[fd00::1]:7946", ("fd00::1", 7946))],
)
def test_addresses_are_split(address: str, parts: tuple[str, int]) -> None:
    assert split_address(address) == parts


async def test_unresponsive_peer_is_reported_before_its_endpoints_are_dropped(trio: Trio) -> None:
    trio.nodes["a"].publish(NETWORK, [signed("a", "10.0.1.3")])
    await trio.changes["b"].until(lambda: trio.knows("b", "10.0.1.3"))
    await trio.nodes["a"].stop()
    await trio.changes["b"].until(lambda: "a" in trio.nodes["b"].unresponsive() or trio.knows("b"))
    assert trio.knows("b", "10.0.1.3")


async def test_each_sync_gets_a_new_challenge_and_each_start_a_new_boot_id(trio: Trio) -> None:
    challenges = set()
    for _ in range(3):
        reader, writer = await asyncio.open_connection(*trio.addresses["a"].split(":"))
        challenges.add(await reader.readexactly(CHALLENGE_BYTES))
        writer.transport.abort()
    assert len(challenges) == 3
    assert trio.nodes["a"].members()[0].boot != Trio().nodes["a"].members()[0].boot


async def test_receipt_is_given_only_after_the_flows_have_moved(trio: Trio, monkeypatch) -> None:
    monkeypatch.setattr(receipts, "RECEIPT_WAIT_S", NEVER_S)
    monkeypatch.setattr(receipts, "LATE_S", 0.01)
    owner, peer, wanted = trio.nodes["a"], trio.nodes["b"], [Withdrawal("task")]
    is_moving, have_moved = asyncio.Event(), asyncio.Event()

    async def finish_changes():
        is_moving.set()
        await have_moved.wait()

    owner.publish(NETWORK, [signed("a", "10.0.1.3")])
    await trio.changes["b"].until(lambda: trio.knows("b", "10.0.1.3"))
    peer.offer_receipts({NETWORK: Applied(peer.shown_versions(NETWORK), frozenset())}, finish_changes)
    assert owner.await_receipts(NETWORK, wanted, {"c"})
    await trio.changes["a"].until(lambda: owner.await_receipts(NETWORK, wanted, {"c"}) == {wanted[0]: ("b",)})
    await is_moving.wait()
    have_moved.set()
    await trio.changes["a"].until(lambda: not owner.await_receipts(NETWORK, wanted, {"c"}))
