"""Hundreds of simulated workers, each with its own certificate and stream, but no kernel.

    python -m bench.size.workers FILE

FILE holds their identities (see swarm.py). Each worker reports its assignment as applied immediately,
and fails over between managers with swarmnet-worker's own code. The process exits when standard input closes.
It prints one JSON object per line:

    connected  the number of workers that have an assignment from their current manager
    at         the monotonic time at which that number last changed
    beats_s    the longest heartbeat period of any worker
"""

import asyncio
import json
import os
import random
import sys
import tempfile
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from bench.keys.simulated_worker import Worker, print_json, run_workers

from swarmnet.core.secret import SecretBytes
from swarmnet.host.node.identity import Identity
from swarmnet.worker.session.addresses import KnownManagers

_PRINT_PERIOD_S: Final = 0.05


class Tracker:
    """A count of the workers that have an assignment from their current manager."""

    def __init__(self) -> None:
        self.workers: list[Worker] = []
        self.changed = asyncio.Event()

    async def print_changes(self) -> None:
        while True:
            await self.changed.wait()
            self.changed.clear()
            beats_s = max(each.beats_s for each in self.workers)
            connected = sum(each.connected for each in self.workers)
            at = max(each.since for each in self.workers)
            print_json({"connected": connected, "at": at, "beats_s": beats_s})
            await asyncio.sleep(_PRINT_PERIOD_S)


async def run(config: Mapping[str, Any]) -> None:
    tracker = Tracker()
    with tempfile.TemporaryDirectory() as folder:
        managers = KnownManagers(Path(folder), random.Random(0))
        managers.replace_addresses(config["managers"])
        for entry in config["workers"]:
            certificate, key = entry["certificate"].encode(), SecretBytes(entry["key"].encode())
            identity = Identity(certificate, key, config["root"].encode())
            tracker.workers.append(
                Worker(entry["number"], config["images"], identity, managers, tracker.changed.set)
            )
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
    run_workers(run(config))


if __name__ == "__main__":
    main()
