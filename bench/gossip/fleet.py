"""A fleet of real gossip nodes, with sockets and keys, in one process. Driven by bench/gossip.

    unshare --net python -m bench.gossip.fleet

Reads commands from standard input and writes replies to standard output, one JSON object per line, in the
same protocol as bench/gossip/memberlist/main.go. The process wipes freed memory as a worker does. It is
alone in its network namespace, so all loopback traffic is its own.
"""

import asyncio
import gc
import json
import logging
import random
import resource
import secrets
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import structlog

from swarmnet.core.ids import make_id
from swarmnet.core.network.endpoints import Endpoint, mac_of, public_key, sign_all
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.probe_order import probe_phase
from swarmnet.core.network.gossip.signatures import statement
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE, Derivation, EpochSecret
from swarmnet.core.network.keys.epochs import Epoch, Epochs, Role, epochs
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.network.keys.vouchers import vouch
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.gossip.transport import Gossip
from swarmnet.worker.system.memory import enable_memory_wiping, make_full_collections_rare

NETWORK: Final = make_id(bytes(range(16)))
SEEDS: Final = 3
_POLL_S: Final = 0.01

Answer = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Usage:
    """A snapshot of this process's CPU time and the loopback traffic counters."""

    byte_count: float
    packets: float
    cpu_s: float

    @classmethod
    def read(cls) -> Usage:
        for row in Path("/proc/net/dev").read_text().splitlines():
            name, _, numbers = row.partition(":")
            if name.strip() == "lo":
                fields = numbers.split()
                return cls(float(fields[8]), float(fields[9]), time.process_time())
        raise OSError("no loopback interface in /proc/net/dev")

    def since(self) -> Answer:
        now = self.read()
        return {
            "bytes": now.byte_count - self.byte_count,
            "packets": now.packets - self.packets,
            "cpu_s": now.cpu_s - self.cpu_s,
        }


@dataclass(eq=False)
class Node:
    node_id: str
    address: str
    gossip: Gossip
    own: list[tuple[Endpoint, bytes]] = field(default_factory=list)


class Managers:
    """A stand-in for the managers: creates scope keys, and signs endpoints and the nodes' public keys.

    Unlike real managers, it also holds the nodes' private keys.
    """

    def __init__(self) -> None:
        self._private = SecretBytes(secrets.token_bytes(32))
        self._secrets: dict[tuple[str, int], EpochSecret] = {}
        self._pair_keys: dict[str, PairKey] = {}
        self._addresses = 0
        self.public = public_key(self._private)

    def epochs(self, scope: str, *roles: tuple[int, Role]) -> Epochs:
        return epochs(scope, (Epoch(self._secret(scope, number), role) for number, role in roles))

    def pair_key(self, node_id: str) -> PairKey:
        if node_id not in self._pair_keys:
            self._pair_keys[node_id] = PairKey(SecretBytes(secrets.token_bytes(32)))
        return self._pair_keys[node_id]

    def voucher(self, node_id: str) -> bytes:
        key = self.pair_key(node_id)
        return vouch(self._private, node_id, key.public, key.signing_key)

    def signed_rumor(self, unsigned: Rumor) -> Rumor:
        """Return the rumor, signed by the member that it describes."""
        signature = self.pair_key(unsigned.node_id).sign(statement(unsigned, left=False))
        return unsigned._replace(voucher=self.voucher(unsigned.node_id), signature=signature)

    def public_keys(self, node_ids: Iterable[str]) -> dict[str, bytes]:
        return {each: self.pair_key(each).public for each in node_ids}

    def signed(self, node_ids: Sequence[str]) -> list[tuple[Endpoint, bytes]]:
        """Return one new endpoint for each node, signed as a single batch."""
        endpoints = [self._endpoint(each) for each in node_ids]
        return list(zip(endpoints, sign_all(self._private, endpoints), strict=True))

    def _endpoint(self, node_id: str) -> Endpoint:
        self._addresses += 1
        ip = str(ip_address("10.0.0.1") + self._addresses)
        return Endpoint(NETWORK, make_id(secrets.token_bytes(16)), ip_address(ip), mac_of(ip), node_id)

    def _secret(self, scope: str, number: int) -> EpochSecret:
        key = scope, number
        if key not in self._secrets:
            made = SecretBytes(secrets.token_bytes(32))
            self._secrets[key] = EpochSecret(scope, number, made, Derivation.PAIRS)
        return self._secrets[key]


class Fleet:
    def __init__(self) -> None:
        self.managers = Managers()
        self.nodes: list[Node] = []
        self._epoch = 1
        self._on_changed: Callable[[str], None] = lambda node_id: None

    # -- the nodes -----------------------------------------------------------------------------------------

    async def start(self, *, nodes: int, timeout_s: float, **_: Any) -> Answer:
        """Start all nodes concurrently. Each uses its successors as seeds, as the managers assign them."""
        self.nodes = [self._make(index) for index in range(nodes)]
        peers = frozenset(node.node_id for node in self.nodes)
        first = self.managers.epochs(GOSSIP_SCOPE, (self._epoch, Role.CURRENT))
        of_network = self.managers.epochs(NETWORK, (self._epoch, Role.CURRENT))
        for index, node in enumerate(self.nodes):
            seed_ids = [self.nodes[(index + step) % nodes].node_id for step in range(1, SEEDS + 1)]
            node.gossip.set_pair_keys(
                self.managers.voucher(node.node_id), self.managers.public_keys(seed_ids)
            )
            await node.gossip.start()
            node.gossip.set_endpoint_key(self.managers.public)
            node.gossip.set_peers(NETWORK, peers)
            node.gossip.set_epochs(first)
            node.gossip.set_epochs(of_network)
            node.gossip.publish(NETWORK, ())
        began = time.perf_counter()
        for index, node in enumerate(self.nodes):
            after = [self.nodes[(index + step) % nodes] for step in range(1, SEEDS + 1)]
            node.gossip.join([(seed.node_id, seed.address) for seed in after])
        took = await self._until(self._has_converged, began, timeout_s)
        return {"s": took, "false_deaths": self._false_deaths()}

    async def stop(self, **_: Any) -> Answer:
        for node in self.nodes:
            await node.gossip.stop()
        self.nodes = []
        gc.collect()  # so that this fleet's garbage is not collected during the next measurement
        return {}

    async def kill(self, *, timeout_s: float, **_: Any) -> Answer:
        """Stop a random node without a leave message, and time until all others declare it dead.

        The wait for the next probe is uniform over a second, which would swamp a comparison of a few runs. So
        the node stops halfway between two probes, once the schedule has adapted to the previous kill.
        """
        victim = self.nodes.pop(random.randrange(len(self.nodes)))
        await asyncio.sleep(1 + (probe_phase(victim.node_id) + 0.5 - time.time()) % 1)
        began = time.perf_counter()
        await victim.gossip.stop()
        return {"s": await self._until(lambda: self._is_declared_dead(victim), began, timeout_s)}

    def _make(self, index: int) -> Node:
        node_id = make_id(secrets.token_bytes(16))
        address = f"127.21.{index // 200}.{index % 200 + 1}:7946"
        key = self.managers.pair_key(node_id)
        gossip = Gossip(
            node_id, address, address, lambda _: self._on_changed(node_id), pair_key=key, meta=b""
        )
        return Node(node_id, address, gossip)

    def _has_converged(self) -> bool:
        return all(
            sum(rumor.state is State.ALIVE for rumor in node.gossip.members()) == len(self.nodes)
            for node in self.nodes
        )

    def _false_deaths(self) -> int:
        return sum(
            rumor.state in (State.DEAD, State.LEFT) for each in self.nodes for rumor in each.gossip.members()
        )

    def _is_declared_dead(self, victim: Node) -> bool:
        return all(
            rumor.state is State.DEAD
            for node in self.nodes
            for rumor in node.gossip.members()
            if rumor.node_id == victim.node_id
        )

    async def _until(self, condition: Callable[[], bool], began: float, timeout_s: float) -> float | None:
        while not condition():
            if time.perf_counter() - began > timeout_s:
                return None
            await asyncio.sleep(_POLL_S)
        return time.perf_counter() - began

    # -- what is measured ----------------------------------------------------------------------------------

    async def idle(self, *, seconds: float, **_: Any) -> Answer:
        before = Usage.read()
        await asyncio.sleep(seconds)
        return before.since()

    async def update(self, *, seconds: float, **_: Any) -> Answer:
        """Publish one endpoint, and return its propagation time and cost after a window of `seconds`."""
        origin = random.choice(self.nodes)
        (made,) = self.managers.signed([origin.node_id])
        arrived: dict[str, float] = {}

        def changed(node_id: str) -> None:
            arrived.setdefault(node_id, time.perf_counter())

        self._on_changed = changed
        before = Usage.read()
        began = time.perf_counter()
        self._publish(origin, made)
        await asyncio.sleep(began + seconds - time.perf_counter())
        answer = before.since()
        self._on_changed = lambda node_id: None
        everywhere = self._count_propagated([made[0]]) and len(arrived) == len(self.nodes) - 1
        return answer | {"s": max(arrived.values()) - began if everywhere else None}

    async def rate(self, *, per_s: float, seconds: float, grace_s: float, **_: Any) -> Answer:
        """Publish endpoints of one large service from random nodes, then wait `grace_s` for the last ones."""
        count = int(per_s * seconds)
        chosen = [random.choice(self.nodes) for _ in range(count)]
        made = self.managers.signed([each.node_id for each in chosen])
        before, began = Usage.read(), time.perf_counter()
        for number, (origin, endpoint) in enumerate(zip(chosen, made, strict=True)):
            await asyncio.sleep(max(began + number / per_s - time.perf_counter(), 0))
            self._publish(origin, endpoint)
        await asyncio.sleep(grace_s)
        answer = before.since()
        return answer | {"offered": count, "everywhere": self._count_propagated([each[0] for each in made])}

    async def rotate(self, *, timeout_s: float, **_: Any) -> Answer:
        """Rotate the keys of both scopes during updates. Each step starts when all nodes confirmed the last.

        `s` is the time until all nodes send with the new keys. `lost` counts the updates that did not arrive
        and the messages dropped until the old keys are removed.
        """
        old = self._epoch
        self._epoch = new = old + 1
        lost_before = self._count_dropped()
        updates = asyncio.create_task(self.rate(per_s=50.0, seconds=1.5, grace_s=1.0))
        await asyncio.sleep(0.2)
        began = time.perf_counter()
        await self._step(((old, Role.CURRENT), (new, Role.NEXT)), began, timeout_s)
        took = await self._step(((old, Role.PREVIOUS), (new, Role.CURRENT)), began, timeout_s)
        await asyncio.sleep(0.5)
        await self._step(((new, Role.CURRENT),), began, timeout_s)
        result = await updates
        missing = result["offered"] - result["everywhere"]
        return {"s": took, "lost": missing + self._count_dropped() - lost_before}

    async def _step(
        self, roles: tuple[tuple[int, Role], ...], began: float, timeout_s: float
    ) -> float | None:
        wanted = {scope: self.managers.epochs(scope, *roles) for scope in (GOSSIP_SCOPE, NETWORK)}
        for node in self.nodes:
            for scope_epochs in wanted.values():
                node.gossip.set_epochs(scope_epochs)
            await asyncio.sleep(0)  # handle received messages between two nodes
        using = next(number for number, role in roles if role is Role.CURRENT)
        numbers = tuple(number for number, _ in roles)

        def confirmed() -> bool:
            return all(
                node.gossip.installed(scope) == (numbers, using) for node in self.nodes for scope in wanted
            )

        return await self._until(confirmed, began, timeout_s)

    def _count_dropped(self) -> int:
        return sum(
            count
            for node in self.nodes
            for name, count in node.gossip.counters().items()
            if name.startswith("dropped_")
        )

    def _publish(self, origin: Node, made: tuple[Endpoint, bytes]) -> None:
        origin.own.append(made)
        origin.gossip.publish(NETWORK, origin.own)

    def _count_propagated(self, made: list[Endpoint]) -> int:
        """Return how many of the endpoints have reached every other node."""
        missing: set[Endpoint] = set()
        for node in self.nodes:
            held = set(node.gossip.endpoints(NETWORK))
            missing |= {endpoint for endpoint in made if endpoint.node_id != node.node_id} - held
        return len(made) - len(missing)


async def commands() -> AsyncIterator[dict[str, Any]]:
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    while raw := await reader.readline():
        yield json.loads(raw)


async def serve() -> None:
    fleet = Fleet()
    handlers: dict[str, Callable[..., Awaitable[Answer]]] = {
        "start": fleet.start,
        "stop": fleet.stop,
        "idle": fleet.idle,
        "update": fleet.update,
        "rate": fleet.rate,
        "kill": fleet.kill,
        "rotate": fleet.rotate,
    }
    async for command in commands():
        answer = await handlers[command.pop("do")](**command)
        print(json.dumps(answer), flush=True)
    await fleet.stop()


def main() -> None:
    enable_memory_wiping()
    make_full_collections_rare()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    asyncio.run(serve())


if __name__ == "__main__":
    main()
