"""Gossip microbenchmarks, each in its own process: the datagram pipeline, replay rejection and memory.

python -m bench.gossip.pieces pipeline|replay|memory AMOUNT     one JSON line
"""

import asyncio
import importlib
import json
import logging
import multiprocessing
import random
import secrets
import socket
import struct
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any, Final, TypeAlias

import structlog
from bench.gossip.fleet import NETWORK, Managers
from bench.gossip.process import ALONE
from bench.report import Report, Target

from swarmnet.api.v1 import gossip_pb2 as pb
from swarmnet.core.ids import make_id
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.gossip import protocol, sync
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.messages import (
    DELTA,
    FRAME_HEAD_BYTES,
    Ping,
    delta_frames,
    frame,
    rumor_frame,
    with_signature,
)
from swarmnet.core.network.gossip.outbox import SyncRequest
from swarmnet.core.network.gossip.seal import CHALLENGE_BYTES, Sealer, receiver
from swarmnet.core.network.gossip.signatures import Verifier, delta_statement
from swarmnet.core.network.gossip.table import Delta, Entry
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.network.keys.epochs import Epochs, Role
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.network.keys.vouchers import pair_key
from swarmnet.worker.network.gossip.datagrams import split_address
from swarmnet.worker.network.gossip.transport import Gossip
from swarmnet.worker.network.remote_endpoints import RemoteEndpoints
from swarmnet.worker.system.memory import enable_memory_wiping, make_full_collections_rare

ROOT: Final = Path(__file__).parents[2]
ENDPOINTS: Final = 10_000
ENDPOINTS_EACH: Final = 10
_NODE: Final = "127.0.0.1:17946"
_PEER: Final = "127.0.0.2:17946"
_ADDRESSES: Final = {"a": "10.0.0.1:7946", "b": "10.0.0.2:7946"}
_NAMES: Final = {address: name for name, address in _ADDRESSES.items()}
_LENGTH: Final = struct.Struct("!I")
_POLL_S: Final = 0.01
_BURST: Final = 32
_PAUSE_S: Final = 0.0002
_TIMEOUT_S: Final = 60.0

Answer: TypeAlias = dict[str, Any]


def measure_pieces(report: Report, *, quick: bool) -> None:
    pings, replays, endpoints = (20_000, 100_000, ENDPOINTS) if quick else (100_000, 1_000_000, ENDPOINTS)
    if report.smoke:
        pings, replays, endpoints = 100, 100, 50
    rates = [_run_isolated("pipeline", pings) for _ in range(1 if quick else 3)]
    case = "a core's datagrams: received, opened, merged, answer sealed and sent"
    report.figure(case, "datagrams/s of CPU", [each["per_s"] for each in rates])
    result = _run_isolated("replay", replays)
    for when in ("at once", "after the receiver's restart", "after the sender's restart"):
        case = f"a captured message sent {replays} times again, {when}"
        report.figure(case, "accepted", [result[when]], Target(0, of="max"))
    held = _run_isolated("memory", endpoints)
    case = f"a worker's memory with {endpoints // ENDPOINTS_EACH} members and {endpoints} endpoints"
    report.figure(case, "MiB", [held["mib"]], Target(150))
    report.figure(f"{case}: event loop held up by taking them in", "ms", [held["held_up_ms"]])


def _run_isolated(piece: str, amount: int) -> dict[str, Any]:
    command = [*ALONE, sys.executable, "-m", "bench.gossip.pieces", piece, str(amount)]
    done = subprocess.run(command, stdout=subprocess.PIPE, cwd=ROOT, check=True, timeout=300)
    result: dict[str, Any] = json.loads(done.stdout)
    return result


class FakePeer:
    """A simulated member whose messages the benchmark builds with the protocol's own sealer."""

    def __init__(self, managers: Managers, address: str = _PEER) -> None:
        self.rumor = rumor(managers, address)
        self.node_id = self.rumor.node_id
        self.sealer = Sealer(
            self.node_id,
            self.rumor.boot,
            pair_key=managers.pair_key(self.node_id),
            vouched=new_verifier(managers).vouched,
        )
        for scope in (GOSSIP_SCOPE, NETWORK):
            self.sealer.set_epochs(current(managers, scope))

    def reply(
        self, request: bytes, challenge: bytes, rumors: Sequence[Rumor], frames: Sequence[bytes]
    ) -> bytes:
        """Return the sealed reply to a sync request: `rumors` for a cluster sync, else `frames`."""
        opened = self.sealer.open_request(request, challenge)
        if opened.scope == GOSSIP_SCOPE:
            asked, _ = sync.parse_body(pb.ClusterSync, opened.body)
            body = sync.cluster_body(asked.ticket, asked.members, map(rumor_frame, rumors))
        else:
            body = sync.network_body(sync.parse_body(pb.NetworkSync, opened.body)[0].ticket, None, frames)
        return self.sealer.seal_reply(opened.scope, body, opened.to, challenge)


def new_verifier(managers: Managers) -> Verifier:
    verifier = Verifier()
    verifier.set_key(managers.public)
    return verifier


def current(managers: Managers, scope: str) -> Epochs:
    return managers.epochs(scope, (1, Role.CURRENT))


async def join(
    node: Gossip, peers: Sequence[FakePeer], rumors: Sequence[Rumor], frames: Sequence[bytes]
) -> asyncio.Server:
    """Join `node` through the first fake peer, and return the server that plays all of them.

    The peers share one port. Each answers a sync with the members in `rumors` or the endpoints in `frames`.
    """
    by_host = {split_address(each.rumor.address)[0]: each for each in peers}

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = by_host[writer.get_extra_info("sockname")[0]]
        challenge = secrets.token_bytes(CHALLENGE_BYTES)
        writer.write(challenge)
        (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
        reply = peer.reply(await reader.readexactly(length), challenge, rumors, frames)
        writer.write(_LENGTH.pack(len(reply)) + reply)
        await writer.drain()
        writer.close()

    first = peers[0].rumor
    server = await asyncio.start_server(answer, [*by_host], split_address(first.address)[1])
    node.set_pair_keys(b"", {first.node_id: pair_key(first.voucher)})
    node.join([(first.node_id, first.address)])
    await _until(lambda: len(node.members()) == len(rumors) + 1)
    return server


async def _until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(_TIMEOUT_S):
        while not condition():  # noqa: ASYNC110 - there is no membership callback
            await asyncio.sleep(_POLL_S)


def new_node(managers: Managers, changed: Callable[[str], None] = lambda _: None) -> Gossip:
    node_id = make_id(secrets.token_bytes(16))
    node = Gossip(node_id, _NODE, _NODE, changed, pair_key=managers.pair_key(node_id), meta=b"")
    node.set_endpoint_key(managers.public)
    node.set_pair_keys(managers.voucher(node_id), {})
    return node


# -- the pipeline ------------------------------------------------------------------------------------------


async def pipeline(pings: int) -> Answer:
    """Measure how many pings with a rumor a node answers per second of CPU time."""
    managers = Managers()
    node, peer = new_node(managers), FakePeer(managers)
    await node.start()
    node.set_epochs(current(managers, GOSSIP_SCOPE))
    server = await join(node, [peer], [peer.rumor], [])
    me = node.members()[0]
    to = receiver(me.node_id, me.boot)
    peer.sealer.add_member(me.node_id, me.boot, pair_key(me.voucher))
    sealed = [peer.sealer.seal(GOSSIP_SCOPE, _ping(number, peer.rumor), to) for number in range(1, pings)]
    spawned = multiprocessing.get_context("spawn")
    ready, go = spawned.Event(), spawned.Event()
    sender = spawned.Process(target=send_all, args=(sealed, ready, go))
    sender.start()
    del sealed
    await asyncio.to_thread(ready.wait)
    before, began = node.counters(), time.process_time()
    go.set()
    await asyncio.to_thread(sender.join)
    took, after = time.process_time() - began, node.counters()
    server.close()
    await node.stop()
    received, sent = (after[name] - before.get(name, 0) for name in ("received", "sent"))
    if sent < received or any(name.startswith("dropped_") for name in after):
        raise RuntimeError(f"some received pings were not answered: {after}")
    return {"per_s": received / took, "received": received, "of": pings}


def _ping(number: int, rumor: Rumor) -> bytes:
    return Ping(number, members=0).frame() + rumor_frame(rumor)


def send_all(datagrams: Sequence[bytes], ready: Event, go: Event) -> None:
    """Send the datagrams faster than the receiver can process them. The excess is dropped."""
    ready.set()
    go.wait()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(split_address(_PEER))
        sock.connect(split_address(_NODE))
        for number, datagram in enumerate(datagrams):
            sock.send(datagram)
            if not number % _BURST:
                time.sleep(_PAUSE_S)


# -- replay ------------------------------------------------------------------------------------------------


class Pair:
    """Two protocol instances without sockets, "a" and "b", and the datagrams that a has sent to b."""

    def __init__(self) -> None:
        self._managers = Managers()
        self.cores: dict[str, protocol.Gossip] = {}
        self.captured: list[bytes] = []
        self._now = 0.0
        for name in ("a", "b"):
            self.start(name)

    def start(self, name: str) -> None:
        """Start or restart a node."""
        core = self.cores[name] = protocol.Gossip(
            name,
            _ADDRESSES[name],
            boot=secrets.randbits(32),
            started_ms=int(time.time() * 1000) + int(1000 * self._now),
            randomness=random.Random(),
            pair_key=self._managers.pair_key(name),
            meta=b"",
        )
        core.set_endpoint_key(self._managers.public)
        core.set_pair_keys(self._managers.voucher(name), self._managers.public_keys(_ADDRESSES))
        for scope in (GOSSIP_SCOPE, NETWORK):
            core.set_epochs(current(self._managers, scope))
        core.set_peers(NETWORK, frozenset(_ADDRESSES))
        core.start(self._now)
        core.publish(NETWORK, self._managers.signed([name]), self._now)
        core.join(_ADDRESSES.items())

    def run(self, seconds: float) -> None:
        """Advance the clock by `seconds`, delivering every message without delay."""
        end = self._now + seconds
        while self._now < end:
            self._now += 0.01
            for core in self.cores.values():
                core.tick(self._now)
            while sum(self._deliver(name) for name in self.cores):
                pass

    def _deliver(self, name: str) -> bool:
        out = self.cores[name].take()
        for address, payload in out.datagrams:
            target = _NAMES[address]
            if target == "b":
                self.captured.append(payload)
            self.cores[target].receive(payload, self._now)
        for request in out.syncs:
            self._sync(self.cores[name], request)
        return bool(out.datagrams or out.syncs)

    def _sync(self, source: protocol.Gossip, request: SyncRequest) -> None:
        challenge = secrets.token_bytes(CHALLENGE_BYTES)
        body = source.sync_begun(request.ticket, challenge)
        target = self.cores[_NAMES[request.address]]
        reply = None if body is None else target.receive_sync(body, challenge, self._now)
        source.sync_answered(request.ticket, reply, self._now)

    def replay(self, times: int) -> int:
        """Replay `times` captured datagrams to b, and return how many it did not reject."""
        core, captured = self.cores["b"], self.captured[:]
        before = core.members(), core.endpoints(NETWORK), count_dropped(core)
        for number in range(times):
            core.receive(captured[number % len(captured)], self._now)
        out = core.take()
        if (
            out.datagrams
            or out.syncs
            or out.events
            or before[:2] != (core.members(), core.endpoints(NETWORK))
        ):
            return times
        return times - (count_dropped(core) - before[2])


def count_dropped(core: protocol.Gossip) -> int:
    return sum(count for name, count in core.counters().items() if name.startswith("dropped_"))


def replay(times: int) -> Answer:
    pair = Pair()
    pair.run(3.0)
    result = {"at once": pair.replay(times)}
    for name, when in (("b", "after the receiver's restart"), ("a", "after the sender's restart")):
        pair.start(name)
        before = len(pair.captured)
        pair.run(3.0)
        del pair.captured[before:]
        result[when] = pair.replay(times)
    return result


# -- memory ------------------------------------------------------------------------------------------------


async def memory(endpoints: int) -> Answer:
    """Measure the memory of a process with a worker's imports that holds `endpoints` endpoints."""
    importlib.import_module("swarmnet.worker.command")
    make_full_collections_rare()
    managers, changed = Managers(), asyncio.Event()
    node, peer = new_node(managers, lambda _: changed.set()), FakePeer(managers)
    members = endpoints // ENDPOINTS_EACH
    rumors = [
        peer.rumor,
        *(
            rumor(managers, f"127.0.{index // 250 + 1}.{index % 250 + 1}:7946")
            for index in range(members - 1)
        ),
    ]
    await node.start()
    for scope in (GOSSIP_SCOPE, NETWORK):
        node.set_epochs(current(managers, scope))
    node.set_peers(NETWORK, frozenset([peer.node_id]))
    server = await join(node, [peer], rumors, table(managers, rumors, endpoints))
    loop_lag = LoopLag()
    node.publish(NETWORK, ())
    await _until(lambda: bool(node.versions(NETWORK)))  # the only peer that exists is sending all rows
    node.set_peers(NETWORK, owners := frozenset(each.node_id for each in rumors))
    async with asyncio.timeout(_TIMEOUT_S):
        while len(node.endpoints(NETWORK)) < endpoints:
            changed.clear()
            await changed.wait()
    neighbours = RemoteEndpoints(saved=(), versions=None)
    believed = neighbours.update(NETWORK, node.endpoints(NETWORK), owners, owners, 0.0)
    await asyncio.sleep(1.0)
    held_up_s = loop_lag.stop()
    server.close()
    await node.stop()
    return {
        "mib": resident_mib(),
        "held_up_ms": 1000 * held_up_s,
        "believed": len(believed),
    }


def resident_mib() -> float:
    rows = Path("/proc/self/status").read_text().splitlines()
    return next(int(row.split()[1]) for row in rows if row.startswith("VmRSS:")) / 1024


def table(managers: Managers, owners: Sequence[Rumor], endpoints: int) -> list[bytes]:
    """Return the sync frames for `endpoints` endpoints spread over the owner nodes."""
    spread = [owners[index % len(owners)].node_id for index in range(endpoints)]
    rows: dict[str, list[tuple[Endpoint, bytes]]] = defaultdict(list)
    for owner, made in zip(spread, managers.signed(spread), strict=True):
        rows[owner].append(made)
    return [frame for owner, row in rows.items() for frame in _row(managers.pair_key(owner), owner, row)]


def _row(key: PairKey, owner: str, row: Sequence[tuple[Endpoint, bytes]]) -> list[bytes]:
    start = int(time.time() * 1000)
    entries = tuple(
        Entry(owner, endpoint.id, start + number, endpoint, signature)
        for number, (endpoint, signature) in enumerate(row)
    )
    payloads = (
        result[FRAME_HEAD_BYTES:] for _, result in delta_frames(Delta(owner, 0, entries[-1].time, entries))
    )
    return [frame(DELTA, with_signature(raw, key.sign(delta_statement(NETWORK, raw)))) for raw in payloads]


def rumor(managers: Managers, address: str) -> Rumor:
    node_id, now_ms, boot = make_id(secrets.token_bytes(16)), int(time.time() * 1000), secrets.randbits(32)
    return managers.signed_rumor(Rumor(node_id, address, now_ms, State.ALIVE, boot=boot))


class LoopLag:
    """A monitor of the longest delay with which the event loop ran a timer."""

    _PERIOD_S: Final = 0.005

    def __init__(self) -> None:
        self._longest_s = 0.0
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(self._PERIOD_S, self._tick, self._loop.time())

    def stop(self) -> float:
        self._timer.cancel()
        return self._longest_s

    def _tick(self, since: float) -> None:
        now = self._loop.time()
        self._longest_s = max(self._longest_s, now - since - self._PERIOD_S)
        self._timer = self._loop.call_later(self._PERIOD_S, self._tick, now)


def main() -> None:
    enable_memory_wiping()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    piece, amount = sys.argv[1], int(sys.argv[2])
    match piece:
        case "pipeline":
            result = asyncio.run(pipeline(amount))
        case "replay":
            result = replay(amount)
        case "memory":
            result = asyncio.run(memory(amount))
        case _:
            sys.exit(f"unknown piece {piece}")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
