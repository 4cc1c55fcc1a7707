"""Simulated workers with real certificates and streams, which acknowledge keys but program no kernel.

    python -m bench.keys.workers BOOTSTRAP ADDRESS TOKEN_FILE ROOT_FILE COUNT

Prints one JSON object per line:

    {"ready": workers}          all workers have their first assignment
    {"keys": n}                 the total number of keys held has changed
    {"gossip": epoch, "at": s}  the last worker has received that gossip epoch
"""

import asyncio
import random
import sys
import tempfile
import time
from pathlib import Path

import grpc
import grpc.aio
from bench.keys.simulated_worker import Worker, print_json, run_workers

from swarmnet.api.v1 import ca_pb2, ca_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.secret import SecretBytes
from swarmnet.host.node.identity import Identity, new_key, private_pem, signing_request
from swarmnet.worker.session.addresses import KnownManagers

CONCURRENCY = 20


class Fleet:
    """All simulated workers. Prints their combined progress."""

    def __init__(self) -> None:
        self.workers: list[Worker] = []
        self._gossip = 0
        self._changed = asyncio.Event()

    def on_change(self) -> None:
        self._changed.set()
        if (oldest := min(each.gossip for each in self.workers)) > self._gossip:
            self._gossip = oldest
            print_json({"gossip": oldest, "at": time.monotonic()})

    async def print_key_counts(self) -> None:
        printed = -1
        while True:
            await self._changed.wait()
            await asyncio.sleep(0.25)
            self._changed.clear()
            if (keys := sum(each.keys for each in self.workers)) != printed:
                printed = keys
                print_json({"keys": keys})


async def join(bootstrap: str, root_pem: bytes, token: str, number: int) -> Identity:
    """Obtain a worker certificate, retrying when the manager limits concurrent joins from one address."""
    key = new_key()
    options = (("grpc.ssl_target_name_override", "swarmnet-manager"),)
    credentials = grpc.ssl_channel_credentials(root_pem)
    async with grpc.aio.secure_channel(bootstrap, credentials, options) as channel:
        request = ca_pb2.IssueCertificateRequest(
            token=token,
            csr_pem=signing_request(key).decode(),
            hostname=f"w{number}",
            role=types.ROLE_WORKER,
            cluster_version=CURRENT,
        )
        while True:
            try:
                answer = await ca_pb2_grpc.BootstrapStub(channel).IssueCertificate(request, timeout=60)
                break
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.RESOURCE_EXHAUSTED:
                    raise
                await asyncio.sleep(1)
    return Identity(
        answer.certificate_pem.encode(),
        SecretBytes(private_pem(key).reveal()),
        answer.root_certificate_pem.encode(),
    )


async def run(bootstrap: str, address: str, token: str, root_pem: bytes, count: int) -> None:
    fleet = Fleet()
    gate = asyncio.Semaphore(CONCURRENCY)
    with tempfile.TemporaryDirectory() as folder:
        managers = KnownManagers(Path(folder), random.Random(0))
        managers.replace_addresses([address])

        async def add_worker(number: int) -> None:
            async with gate:
                identity = await join(bootstrap, root_pem, token, number)
            fleet.workers.append(Worker(number, 1, identity, managers, fleet.on_change))

        await asyncio.gather(*(add_worker(number) for number in range(1, count + 1)))
        sessions = []
        for worker in fleet.workers:
            sessions.append(asyncio.create_task(worker.session.run()))
            if len(sessions) % CONCURRENCY == 0:
                await worker.session.established.wait()
        for worker in fleet.workers:
            await worker.session.established.wait()
        print_json({"ready": count})
        printing = asyncio.create_task(fleet.print_key_counts())
        await asyncio.gather(printing, *sessions)


def main() -> None:
    bootstrap, address, token, root, count = sys.argv[1:]
    run_workers(run(bootstrap, address, Path(token).read_text(), Path(root).read_bytes(), int(count)))


if __name__ == "__main__":
    main()
