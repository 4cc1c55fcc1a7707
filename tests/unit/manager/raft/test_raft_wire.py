"""The Raft transport: admission of peers, replacement of connections, and malformed messages."""

import asyncio
import socket
import ssl
import struct
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING

import pytest
from tests.support.permissive import trust_all
from tests.support.ports import free_port, silent_address
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.raft_cluster import CLUSTER, certificate, name_of
from tests.unit.raft_peer import Peer

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.core.compat.version import CURRENT, OLDEST
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.node.identity import Identity
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.raft.member import Member, message_of
from swarmnet.manager.raft.storage.snapshot import MAX_SNAPSHOT_BYTES
from swarmnet.manager.raft.transport.codec import PROBE, encode
from swarmnet.manager.raft.transport.connection import Connection
from swarmnet.manager.raft.transport.link import Absence
from swarmnet.manager.raft.transport.trust import Judge, Trust
from swarmnet.manager.raft.transport.wire import Wire
from swarmnet.manager.server.locked_listener import LockedListener
from swarmnet.manager.server.peer_tls import PeerSecurity

if TYPE_CHECKING:
    from swarmnet.manager.raft.guard import Message

ROOT = Authority.create(CLUSTER, datetime.now(UTC))
HERE, PEER, UNTRUSTED = name_of(1), name_of(2), name_of(3)
CERTIFICATES = {node_id: certificate(ROOT, node_id) for node_id in (HERE, PEER, UNTRUSTED)}


def member(node_id: str, port: int = 1) -> Member:
    return Member(node_id, "192.0.2.1:2377", f"127.0.0.1:{port}")


class RecordedEvents:
    """Records a transport's events as tuples of the event, the node, and a number or address."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.queue: asyncio.Queue[tuple[object, ...]] = asyncio.Queue()

    def received(self, node_id: str, term: int, message: Message) -> None:
        self._record("probe", node_id, message["number"])

    def read_finished(self) -> None:
        pass

    def connected(self, node_id: str) -> None:
        self._record("connected", node_id)

    def disconnected(self, node_id: str, *, refused: bool) -> None:
        self._record("disconnected", node_id, refused)

    def announced(self, member: Member) -> None:
        self._record("announced", member.node_id, member.raft_address)

    def node_event(self, node_id: str, action: str, address: str) -> None:
        self._record(action, node_id, address)

    def duplicate_found(self, address: str) -> None:
        self._record("duplicate found", address)

    def unknown_peer_seen(self, outsider: Member) -> None:
        pass

    def addresses_reported(self, members: object) -> None:
        """Ignore reported addresses, which test_manager_addresses.py covers."""

    def _record(self, *what: object) -> None:
        self._loop.call_soon_threadsafe(self.queue.put_nowait, what)

    async def next(self) -> tuple[object, ...]:
        return await asyncio.wait_for(self.queue.get(), TIMEOUT_S)


@asynccontextmanager
async def wire_of(
    node_id: str, *others: Member, port: int = 0, judge: Judge = trust_all
) -> AsyncIterator[tuple[Wire, RecordedEvents]]:
    """Yield a listening transport, with `others` as further members, and its recorded events."""
    wire = Wire(
        member(node_id, port or free_port()), PeerSecurity(lambda: CERTIFICATES[node_id], judge), Counter()
    )
    events = RecordedEvents()
    await wire.open(wire.me.raft_address)

    async def begin() -> None:
        wire.attach(events)
        wire.set_managers({each.node_id: each for each in (wire.me, *others)})

    await wire.thread.call(begin())
    try:
        yield wire, events
    finally:
        await wire.close()


def probe(number: int) -> raft.RaftMessage:
    return encode({"type": PROBE, "number": number}, term=1)


async def connect_and_probe(wire: Wire, number: int) -> Peer:
    """Connect as PEER, expect a welcome, and send a probe."""
    peer = await Peer.connect(CERTIFICATES[PEER], wire.me)
    peer.greet(member(PEER))
    assert await peer.welcome() == raft.RaftWelcome()
    peer.send(raft.RaftBatch(messages=[probe(number)]))
    return peer


async def test_messages_arrive_in_order_and_a_disconnect_is_reported() -> None:
    async with wire_of(HERE, member(PEER)) as (here, events_here), wire_of(PEER, here.me) as (peer, events):
        assert await events.next() == ("connected", HERE)
        assert peer.is_connected(HERE)
        peer.thread.post(partial(peer.send, [(HERE, probe(number)) for number in range(500)]))
        assert await events_here.next() == ("announced", PEER, peer.me.raft_address)
        assert [await events_here.next() for _ in range(500)] == [
            ("probe", PEER, number) for number in range(500)
        ]
        await here.close()
        assert await events.next() == ("disconnected", HERE, False)


async def test_send_buffer_holds_a_whole_snapshot_but_is_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with wire_of(HERE, member(PEER)) as (here, events_here), wire_of(PEER, here.me) as (peer, events):
        assert await events.next() == ("connected", HERE)
        await events_here.next()
        monkeypatch.setattr(Connection, "unsent_bytes", MAX_SNAPSHOT_BYTES)
        for number in (1, 2):
            peer.thread.post(partial(peer.send, [(HERE, probe(number))]))
            assert await events_here.next() == ("probe", PEER, number)
        monkeypatch.setattr(Connection, "unsent_bytes", 2 * MAX_SNAPSHOT_BYTES)
        peer.thread.post(partial(peer.send, [(HERE, probe(3))]))
        assert await events.next() == ("disconnected", HERE, False)


async def test_alternative_address_is_tried_after_the_connection_breaks() -> None:
    moved = member(PEER, free_port())
    async with wire_of(HERE) as (here, events):
        async with wire_of(PEER, here.me) as (peer, _):
            known = {HERE: here.me, PEER: peer.me}
            here.thread.post(partial(here.set_managers, known))
            assert await events.next() == ("connected", PEER)
            here.thread.post(partial(here.set_managers, known, {PEER: (moved,)}))
        async with wire_of(PEER, here.me, port=int(moved.raft_address.rpartition(":")[2])):
            while await events.next() != ("connected", PEER):
                pass  # skip the disconnect and the announcement


async def test_two_hosts_at_one_address_do_not_alternate() -> None:
    """A restarted manager replaces its previous process, which cannot reconnect while the new one is
    connected.
    """
    here_too = message_of(member(PEER))
    async with wire_of(HERE, member(PEER)) as (here, events):
        welcomes, peers = [], []  # Python 3.13+ closes unreferenced connections
        for speaker in (b"first", b"second", b"first"):
            peers.append(await Peer.connect(CERTIFICATES[PEER], here.me))
            peers[-1].send(raft.RaftHello(member=here_too, speaker=speaker, cluster_version=CURRENT))
            welcomes.append(await peers[-1].welcome())
        refused = raft.RaftWelcome(refused=True, rival=here_too.raft_address)
        assert welcomes == [raft.RaftWelcome(), raft.RaftWelcome(), refused]
        assert await events.next() == ("duplicate", PEER, here_too.raft_address)
        assert here.duplicate_of(PEER) == here_too.raft_address
        for peer in peers:
            peer.close()


async def test_a_manager_below_the_cluster_version_is_refused_until_it_is_upgraded() -> None:
    async with wire_of(HERE, member(PEER)) as (here, _):
        for version, welcome in ((OLDEST - 1, raft.RaftWelcome(wait=True)), (OLDEST, raft.RaftWelcome())):
            peer = await Peer.connect(CERTIFICATES[PEER], here.me)
            peer.send(raft.RaftHello(member=message_of(member(PEER)), cluster_version=version))
            assert await peer.welcome() == welcome
            assert here.version_of(PEER) == version
            assert here.below_oldest() == [member(PEER).address] * (version < OLDEST)
            peer.close()


async def test_a_newer_connection_ends_the_older_one() -> None:
    async with wire_of(HERE, member(PEER)) as (here, events):
        older = await connect_and_probe(here, 1)
        newer = await connect_and_probe(here, 2)
        assert [await events.next(), await events.next()] == [("probe", PEER, 1), ("probe", PEER, 2)]
        assert await older.welcome() is None
        newer.send(raft.RaftBatch(messages=[probe(3)]))
        assert await events.next() == ("probe", PEER, 3)
        newer.close()


async def test_non_member_is_refused() -> None:
    async with wire_of(HERE) as (here, events):
        peer = await Peer.connect(CERTIFICATES[UNTRUSTED], here.me)
        peer.greet(member(UNTRUSTED))
        peer.send(raft.RaftBatch(messages=[probe(1)]))
        assert await peer.welcome() == raft.RaftWelcome(refused=True)
        assert await peer.welcome() is None
        assert events.queue.empty()
        assert here._refused == {"PERMISSION_DENIED": 1}


@pytest.mark.slow
async def test_silent_connections_do_not_lock_out_a_manager() -> None:
    async with wire_of(HERE, member(PEER)) as (here, events):
        silent = [await Peer.connect(CERTIFICATES[UNTRUSTED], here.me) for _ in range(70)]
        peer = await connect_and_probe(here, 1)
        assert await events.next() == ("probe", PEER, 1)
        assert await silent[0].welcome() is None
        for connection in (peer, *silent):
            connection.close()


async def test_removed_member_is_refused() -> None:
    async with wire_of(HERE, member(PEER)) as (here, events):
        peer = await connect_and_probe(here, 1)
        assert await events.next() == ("probe", PEER, 1)
        here.thread.post(partial(here.set_managers, {HERE: here.me}))
        assert await peer.welcome() == raft.RaftWelcome(refused=True)
        assert await peer.welcome() is None


async def test_peer_is_asked_to_wait_before_the_node_has_started() -> None:
    wire = Wire(
        member(HERE, free_port()), PeerSecurity(lambda: CERTIFICATES[HERE], judge=trust_all), Counter()
    )
    await wire.open(wire.me.raft_address)
    peer = await Peer.connect(CERTIFICATES[PEER], wire.me)
    peer.greet(member(PEER))
    assert await peer.welcome() == raft.RaftWelcome(wait=True)
    assert await peer.welcome() is None
    await wire.close()


def tls12() -> ssl.SSLContext:
    context = PeerSecurity(lambda: CERTIFICATES[PEER], judge=trust_all).client()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    return context


def without_certificate() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=ROOT.root_pem.decode())
    return context


def of_another_swarm() -> Identity:
    other = Authority.create("d" * 25, datetime.now(UTC))
    credentials = certificate(other, PEER)
    return Identity(credentials.certificate_pem, credentials.key, ROOT.root_pem)


@pytest.mark.parametrize(
    ("credentials", "context"),
    [
        (certificate(ROOT, name_of(4), CallerRole.WORKER), None),
        (certificate(ROOT, name_of(5), CallerRole.CLIENT), None),
        (of_another_swarm(), None),
        (CERTIFICATES[PEER], tls12()),
        (CERTIFICATES[PEER], without_certificate()),
    ],
    ids=("worker", "client", "another swarm", "TLS 1.2", "no certificate"),
)
async def test_invalid_credentials_are_rejected(
    credentials: Identity, context: ssl.SSLContext | None
) -> None:
    async with wire_of(HERE, member(PEER)) as (here, events):
        try:
            peer = await Peer.connect(credentials, here.me, context)
            peer.greet(member(PEER))
            assert await peer.welcome() is None
        except OSError as error:
            assert isinstance(error, (ssl.SSLError, ConnectionError))  # noqa: PT017 - either is a rejection
        assert events.queue.empty()
        (await connect_and_probe(here, 1)).close()


@pytest.mark.parametrize(
    "raw",
    [
        struct.pack("<I", 2**32 - 1) + b"x",
        struct.pack("<I", 3) + b"\xff\xff\xff",
        struct.pack("<I", 4) + raft.RaftBatch(messages=[raft.RaftMessage(term=9)]).SerializeToString(),
    ],
    ids=("too long", "no protobuf", "no body"),
)
async def test_malformed_message_closes_the_connection(raw: bytes) -> None:
    async with wire_of(HERE, member(PEER)) as (here, events):
        peer = await connect_and_probe(here, 1)
        assert await events.next() == ("probe", PEER, 1)
        peer.write(raw)
        peer.send(raft.RaftBatch(messages=[probe(2)]))
        assert await peer.welcome() is None
        assert events.queue.empty()


async def test_joiner_is_verified_by_address_and_node_id() -> None:
    async with wire_of(HERE) as (here, _), wire_of(PEER) as (peer, _):
        await here.check(peer.me)
        for wrong in (
            member(PEER, free_port()),
            Member(UNTRUSTED, "", peer.me.raft_address),
            Member(PEER, "", ""),
        ):
            with pytest.raises(FailedPrecondition, match="cannot reach"):
                await here.check(wrong)


async def test_a_port_in_use_is_an_error_that_names_it() -> None:
    async with wire_of(HERE) as (here, _):
        second = Wire(here.me, PeerSecurity(lambda: CERTIFICATES[HERE], judge=trust_all), Counter())
        with pytest.raises(FailedPrecondition, match=here.me.raft_address):
            await second.open(here.me.raft_address)


async def test_a_renewed_certificate_is_used_from_the_next_connection_on() -> None:
    given = [certificate(ROOT, HERE), certificate(ROOT, HERE)]
    wire = Wire(member(HERE, free_port()), PeerSecurity(lambda: given[0], judge=trust_all), Counter())
    await wire.open(wire.me.raft_address)
    seen = []
    for _ in range(2):
        peer = await Peer.connect(CERTIFICATES[PEER], wire.me)
        der = peer.writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        seen.append(ssl.DER_cert_to_PEM_cert(der).split())
        peer.close()
        del given[0:1]
        given = given or [CERTIFICATES[HERE]]
    assert seen[0] != seen[1]
    await wire.close()


async def test_a_provisional_peer_is_cut_off_in_both_directions_once_its_key_is_refused() -> None:
    trust = Trust.PROVISIONAL
    async with (
        wire_of(PEER) as (peer, _),
        wire_of(HERE, peer.me, judge=lambda *_: trust) as (here, events),
    ):
        await peer.thread.call(_set_managers(peer, peer.me, here.me))
        assert await events.next() == ("connected", PEER)
        assert not here.is_listed(PEER)
        await peer.thread.call(_set_managers(peer, peer.me, member(HERE, free_port())))
        incoming = await connect_and_probe(here, 1)
        trust = Trust.REFUSED
        incoming.send(raft.RaftBatch(messages=[probe(2)]))
        assert await incoming.welcome() is None
        again = await Peer.connect(CERTIFICATES[PEER], here.me)
        again.greet(member(PEER))
        assert await again.welcome() is None
        here.thread.post(partial(here.send, [(PEER, probe(3))]))
        while (await events.next())[0] != "disconnected":
            pass


async def _set_managers(wire: Wire, *members: Member) -> None:
    wire.set_managers({each.node_id: each for each in members})


class _NullHandler:
    def opened(self, connection: Connection) -> None: ...
    def frame(self, connection: Connection, raw: bytes) -> None: ...
    def read_finished(self, connection: Connection) -> None: ...
    def closed(self, connection: Connection, reason: str) -> None: ...


async def test_closing_transport_opens_no_new_links() -> None:
    async with wire_of(PEER) as (peer, _):
        wire = Wire(
            member(HERE, free_port()), PeerSecurity(lambda: CERTIFICATES[HERE], judge=trust_all), Counter()
        )
        await wire.open(wire.me.raft_address)

        async def close() -> int:
            closing = asyncio.ensure_future(wire._close())
            await asyncio.sleep(0)
            wire.attach(RecordedEvents())
            wire.set_managers({PEER: peer.me})
            await closing
            return len(wire._links)

        left = await wire.thread.call(close())
        await wire.thread.stop()
        assert left == 0


async def test_connections_use_linear_retransmission_timeouts() -> None:
    """Both ends set tcp_thin_linear_timeouts (see the kernel's ip-sysctl.rst)."""
    loop = asyncio.get_running_loop()
    accepted: asyncio.Future[socket.socket] = loop.create_future()

    class Accepted(_NullHandler):
        def opened(self, connection: Connection) -> None:
            assert connection._transport is not None
            accepted.set_result(connection._transport.get_extra_info("socket"))

    server = await loop.create_server(lambda: Connection(Accepted()), "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        transport, connection = await loop.create_connection(
            lambda: Connection(_NullHandler()), "127.0.0.1", port
        )
        for sock in (transport.get_extra_info("socket"), await accepted):
            assert sock.getsockopt(socket.IPPROTO_TCP, 16) == 1
        connection.abort("done")


async def wait_for_absence(other: Member, wanted: Absence) -> None:
    """Wait until the reason for the peer's absence is `wanted`. Raise TimeoutError otherwise."""
    async with wire_of(HERE, other) as (here, _):
        await until(lambda: here.absence(other.node_id) is wanted)


@pytest.mark.slow
async def test_reason_for_a_peers_absence_is_classified(monkeypatch: pytest.MonkeyPatch) -> None:
    await wait_for_absence(member(PEER, free_port()), Absence.STOPPED)
    with silent_address() as address, monkeypatch.context() as patch:
        patch.setattr("swarmnet.manager.raft.transport.link.CONNECT_TIMEOUT_S", 0.1)
        await wait_for_absence(Member(PEER, address, address), Absence.SILENT)
    async with wire_of(UNTRUSTED) as (outsider, _):
        await wait_for_absence(Member(PEER, "", outsider.me.raft_address), Absence.UNTRUSTED)
        await wait_for_absence(outsider.me, Absence.REFUSES)
    async with wire_of(PEER, member(HERE)) as (peer, _), wire_of(HERE, peer.me) as (here, events):
        assert await events.next() == ("connected", PEER)
        assert here.absence(PEER) is Absence.UNKNOWN


async def test_locked_manager_is_recognized_and_frees_the_port_when_unlocked() -> None:
    locked = member(PEER, free_port())
    listener = LockedListener(locked.raft_address)
    for _ in range(2):
        await listener.open()
        await wait_for_absence(locked, Absence.LOCKED)
        await listener.close()
        await wait_for_absence(locked, Absence.STOPPED)
