"""Hundreds of simulated workers, each with its own certificate and stream, but no kernel.

    python -m bench.size_workers FILE

FILE holds their identities (see size_swarm.py). Each worker reports its assignment as applied immediately,
and fails over between managers with swarmnet-worker's own code. The process exits when standard input closes.
It prints one JSON object per line:

    connected  the number of workers that have an assignment from their current manager
    at         the monotonic time at which that number last changed
    beats_s    the longest heartbeat period of any worker
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import random
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import grpc.aio
import structlog
from bench.keys_workers import installed, print_json, status
from bench.size_state import hello

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.core.network.tunnel_totals import sums_of
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.timestamps import stamp
from swarmnet.host.aio.grpc_loop import GrpcLoop
from swarmnet.host.node.channel import node_channel
from swarmnet.host.node.identity import Identity
from swarmnet.worker.session.addresses import KnownManagers
from swarmnet.worker.session.stream import Session

_PRINT_PERIOD_S: Final = 0.05


class Worker:
    def __init__(
        self, number: int, images: int, identity: Identity, managers: KnownManagers, tracker: Tracker
    ) -> None:
        self.connected = False
        self.beats_s = 0.0
        self._identity = identity
        self._tracker = tracker
        self._encryption = _Encryption()
        self.session = Session(
            managers,
            self._connect,
            lambda: hello(number, images),
            self._assigned,
            random.Random(number),
            answer=self._answer,
        )

    def _connect(self, address: str) -> grpc.aio.Channel:
        """Open a channel to a manager. The session calls this whenever its stream has ended."""
        self._tracker.update(self, connected=False)
        return node_channel(self._identity, address)

    def _assigned(self, assignment: dispatcher.Assignment) -> None:
        statuses = {each.task.meta.id: status(each.task) for each in assignment.tasks}
        report = dispatcher.KeyReport(scopes=[installed(keys) for keys in assignment.keys])
        self.session.report(statuses, report)
        self._encryption.assigned = assignment
        self.beats_s = assignment.heartbeat_period_ms / 1000
        self._tracker.update(self, connected=True)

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


class Tracker:
    """A count of the workers that have an assignment from their current manager."""

    def __init__(self) -> None:
        self.workers: list[Worker] = []
        self._at = 0.0
        self._changed = asyncio.Event()

    def update(self, worker: Worker, *, connected: bool) -> None:
        if worker.connected != connected:
            worker.connected = connected
            self._at = time.monotonic()
        self._changed.set()

    async def print_changes(self) -> None:
        while True:
            await self._changed.wait()
            self._changed.clear()
            beats_s = max(each.beats_s for each in self.workers)
            connected = sum(each.connected for each in self.workers)
            print_json({"connected": connected, "at": self._at, "beats_s": beats_s})
            await asyncio.sleep(_PRINT_PERIOD_S)


async def run(config: Mapping[str, Any]) -> None:
    tracker = Tracker()
    with tempfile.TemporaryDirectory() as folder:
        managers = KnownManagers(Path(folder), random.Random(0))
        managers.replace_addresses(config["managers"])
        for entry in config["workers"]:
            certificate, key = entry["certificate"].encode(), SecretBytes(entry["key"].encode())
            identity = Identity(certificate, key, config["root"].encode())
            tracker.workers.append(Worker(entry["number"], config["images"], identity, managers, tracker))
        async with asyncio.TaskGroup() as group:
            group.create_task(tracker.print_changes())
            for worker in tracker.workers:
                group.create_task(worker.session.run())


def _exit_on_eof() -> None:
    sys.stdin.read()
    os._exit(0)


def main() -> None:
    config = json.loads(Path(sys.argv[1]).read_text())
    threading.Thread(target=_exit_on_eof, daemon=True).start()
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL)
    )  # stdout carries the JSON lines
    with asyncio.Runner(loop_factory=GrpcLoop) as runner:
        runner.run(run(config))


if __name__ == "__main__":
    main()
