"""Hundreds of workers without kernels, each with a certificate and a stream of its own.

    python -m bench.size_workers FILE

FILE says who they are (size_swarm.py). Each does what it is told the moment that it is told, and says so; if
its manager dies it looks for the next one, with swarmnet-worker's own code. Ends with its standard input.
Prints JSON objects, one a line:

    here     workers that have an assignment of the manager that their stream leads to
    at       monotonic seconds of the last change of that
    beats_s  the longest of their heartbeat periods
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
from bench.keys_workers import installed, status, tell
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

_TOLD_EVERY_S: Final = 0.05


class Worker:
    def __init__(
        self, number: int, images: int, identity: Identity, managers: KnownManagers, roll: Roll
    ) -> None:
        self.here = False
        self.beats_s = 0.0
        self._identity = identity
        self._roll = roll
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
        """Whenever a stream is over."""
        self._roll.note(self, here=False)
        return node_channel(self._identity, address)

    def _assigned(self, assignment: dispatcher.Assignment) -> None:
        statuses = {each.task.meta.id: status(each.task) for each in assignment.tasks}
        report = dispatcher.KeyReport(scopes=[installed(keys) for keys in assignment.keys])
        self.session.report(statuses, report)
        self._encryption.assigned = assignment
        self.beats_s = assignment.heartbeat_period_ms / 1000
        self._roll.note(self, here=True)

    async def _answer(self, question: dispatcher.Question) -> dispatcher.Answer:
        if question.HasField("encryption"):
            return dispatcher.Answer(id=question.id, encryption=self._encryption.answer(question.encryption))
        if question.HasField("health"):
            return dispatcher.Answer(id=question.id, health=health.NodeHealth(clock=stamp(time.time())))
        return dispatcher.Answer(id=question.id, error="this worker has no kernel")


class _Encryption:
    """What a kernel would say. It is made once: real workers have a processor each, these share one."""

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
    """Every tunnel is there, and was used."""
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


class Roll:
    """How many have an assignment of the manager that their stream leads to."""

    def __init__(self) -> None:
        self.workers: list[Worker] = []
        self._at = 0.0
        self._changed = asyncio.Event()

    def note(self, worker: Worker, *, here: bool) -> None:
        if worker.here != here:
            worker.here = here
            self._at = time.monotonic()
        self._changed.set()

    async def tell(self) -> None:
        while True:
            await self._changed.wait()
            self._changed.clear()
            beats_s = max(each.beats_s for each in self.workers)
            tell({"here": sum(each.here for each in self.workers), "at": self._at, "beats_s": beats_s})
            await asyncio.sleep(_TOLD_EVERY_S)


async def run(company: Mapping[str, Any]) -> None:
    roll = Roll()
    with tempfile.TemporaryDirectory() as folder:
        managers = KnownManagers(Path(folder), random.Random(0))
        managers.replace_addresses(company["managers"])
        for entry in company["workers"]:
            certificate, key = entry["certificate"].encode(), SecretBytes(entry["key"].encode())
            identity = Identity(certificate, key, company["root"].encode())
            roll.workers.append(Worker(entry["number"], company["images"], identity, managers, roll))
        async with asyncio.TaskGroup() as group:
            group.create_task(roll.tell())
            for worker in roll.workers:
                group.create_task(worker.session.run())


def _end_with_input() -> None:
    sys.stdin.read()
    os._exit(0)


def main() -> None:
    company = json.loads(Path(sys.argv[1]).read_text())
    threading.Thread(target=_end_with_input, daemon=True).start()
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL)
    )  # stdout is for the roll
    with asyncio.Runner(loop_factory=GrpcLoop) as runner:
        runner.run(run(company))


if __name__ == "__main__":
    main()
