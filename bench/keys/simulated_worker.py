"""A simulated worker, with a real certificate and stream but no kernel."""

import asyncio
import json
import logging
import random
import time
from collections.abc import Callable, Coroutine, Iterator
from functools import cache
from typing import Final

import grpc.aio
import structlog
from tests.support.permissive import ignore, keep_error
from tests.support.tunnel_totals import sums_of

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.abilities import Ability
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.network.keys.pair_key import PAIR_KEY_BYTES, PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.timestamps import stamp
from swarmnet.host.aio.grpc_loop import GrpcLoop
from swarmnet.host.node.channel import node_channel
from swarmnet.host.node.identity import Identity
from swarmnet.worker.session.addresses import KnownManagers
from swarmnet.worker.session.stream import Session

_MEMORY_BYTES: Final = 64 << 30
_CPUS: Final = 16


class Worker:
    """A worker that immediately reports every assigned task and key as installed."""

    def __init__(
        self,
        number: int,
        images: int,
        identity: Identity,
        managers: KnownManagers,
        on_change: Callable[[], None],
    ) -> None:
        self.connected = False
        self.since = 0.0
        """The monotonic time at which `connected` last changed."""
        self.beats_s = 0.0
        self.keys = self.gossip = 0
        self._identity = identity
        self._on_change = on_change
        self._encryption = _Encryption()
        self.session = Session(
            managers,
            self._connect,
            lambda: hello(number, images),
            self._assigned,
            random.Random(number),
            answer=self._answer,
            sign=lambda _: b"",
            explain=keep_error,
            set_contact=ignore,
        )

    def _connect(self, address: str) -> grpc.aio.Channel:
        """Open a channel to a manager. The session calls this whenever its stream has ended."""
        self._update(connected=False)
        return node_channel(self._identity, address)

    def _assigned(self, assignment: dispatcher.Assignment) -> None:
        statuses = {each.task.meta.id: status(each.task) for each in assignment.tasks}
        report = dispatcher.KeyReport(scopes=[installed(keys) for keys in assignment.keys])
        self.session.report(statuses, report)
        self._encryption.assigned = assignment
        self.beats_s = assignment.heartbeat_period_ms / 1000
        self.keys = len(assignment.keys)
        for keys in assignment.keys:
            if keys.scope == "gossip":
                self.gossip = max(epoch.number for epoch in keys.epochs)
        self._update(connected=True)

    def _update(self, *, connected: bool) -> None:
        if self.connected != connected:
            self.connected, self.since = connected, time.monotonic()
        self._on_change()

    async def _answer(self, question: dispatcher.Question) -> dispatcher.Answer:
        if question.HasField("encryption"):
            return dispatcher.Answer(id=question.id, encryption=self._encryption.answer(question.encryption))
        if question.HasField("health"):
            return dispatcher.Answer(id=question.id, health=health.NodeHealth(clock=stamp(time.time())))
        return dispatcher.Answer(id=question.id, error="this worker has no kernel")


class _Encryption:
    """A worker's fake encryption status. It is cached, because all simulated workers share one CPU."""

    def __init__(self) -> None:
        self.assigned = dispatcher.Assignment()
        self._made_for: dispatcher.Assignment | None = None
        self._networks: dict[str, encryption.NetworkEncryption] = {}
        self._summed: dict[str, encryption.NetworkEncryption] = {}

    def answer(self, question: encryption.EncryptionQuestion) -> encryption.NodeEncryption:
        if self._made_for is not self.assigned:
            self._made_for = self.assigned
            self._networks = {each.network_id: each for each in _networks(self.assigned)}
            self._summed = {id_: _summed(each) for id_, each in self._networks.items()}
        known = self._summed if question.summed else self._networks
        networks = [known[each] for each in question.network_ids or known if each in known]
        return encryption.NodeEncryption(networks=networks, counters={"XfrmInNoPols": 0}, firewall="nftables")


def _summed(network: encryption.NetworkEncryption) -> encryption.NetworkEncryption:
    return encryption.NetworkEncryption(
        network_id=network.network_id,
        sending=network.sending,
        guarded=network.guarded,
        sums=sums_of(network.tunnels),
    )


def _networks(assigned: dispatcher.Assignment) -> Iterator[encryption.NetworkEncryption]:
    """Yield a status for each encrypted network, in which every tunnel exists and has carried traffic."""
    keys = {each.scope: each for each in assigned.keys}
    for assigned_network in assigned.networks:
        network = assigned_network.network
        if not network.encrypted or network.meta.id not in keys:
            continue
        report = installed(keys[network.meta.id])
        sent = encryption.NetworkEncryption(network_id=network.meta.id, sending=report.sending, guarded=True)
        for peer in assigned_network.peers:
            for epoch in keys[network.meta.id].epochs:
                spi = network.index << 20 | peer.node_index << 4 | epoch.number & 15
                end = encryption.TunnelEnd(
                    spi=spi, packets=spi, bytes=1000 * spi, added_at=stamp(time.time())
                )
                sent.tunnels.add(
                    peer_node_id=peer.node_id, epoch=epoch.number, role=epoch.role, outbound=end, inbound=end
                )
        yield sent


def hello(number: int, images: int) -> dispatcher.Hello:
    """Return the Hello of worker `number`, with image names as long as a private registry's."""
    address = f"172.{16 + (number >> 16)}.{number >> 8 & 255}.{number & 255}"
    others = (f"registry.example.com/team/service-{n:03}:1.{n}.0" for n in range(1, images))
    return dispatcher.Hello(
        hostname=f"w{number}",
        gossip_address=f"{address}:7946",
        data_path_address=address,
        capabilities=types.NodeCapabilities(
            esp=True,
            abilities=[each.present() for each in Ability],
            images=["host", *others],
            kernel="6.1.0",
            executors=["process"],
            nano_cpus=_CPUS * 10**9,
            memory_bytes=_MEMORY_BYTES,
            cluster_version=CURRENT,
        ),
        pair_key=pair_key(number).public,
        signing_key=pair_key(number).signing_key,
    )


@cache
def pair_key(number: int) -> PairKey:
    """Return the key pair of worker `number`. The managers refuse a worker without one."""
    return PairKey(SecretBytes(random.Random(number).randbytes(PAIR_KEY_BYTES)))


def status(task: types.Task) -> dispatcher.TaskStatus:
    wanted = task.desired_state == types.TASK_STATE_RUNNING
    state = types.TASK_STATE_RUNNING if wanted else types.TASK_STATE_SHUTDOWN
    return dispatcher.TaskStatus(task_id=task.meta.id, state=state)


def installed(keys: dispatcher.ScopeKeys) -> dispatcher.ScopeReport:
    sending = next(each.number for each in keys.epochs if each.role == types.EPOCH_ROLE_CURRENT)
    return dispatcher.ScopeReport(
        scope=keys.scope, installed=[each.number for each in keys.epochs], sending=sending
    )


def print_json(document: dict[str, float]) -> None:
    print(json.dumps(document), flush=True)


def run_workers(main: Coroutine[None, None, None]) -> None:
    """Run `main` without logging, because standard output carries the JSON lines."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    with asyncio.Runner(loop_factory=GrpcLoop) as runner:
        runner.run(main)
