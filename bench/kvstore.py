"""Networks without managers, through each cluster store on this host: JSON lines.

    network_create     `network create` until it is answered
    endpoint_visible   a task's address claimed on one host, until another host has been told
    endpoints_1000     1,000 of them on one network, from ten hosts at once, until the last host knows all
    endpoints_1000_cpu what that cost this process: all ten hosts together, without the store

The stores are single servers that sync to disk; Consul is a stand-in in Python that keeps all in memory, so
its figures are those of our client. All hosts are in one process, without their kernels' part. There is no
peer: docker no longer has this mode.
"""

from __future__ import annotations

import asyncio
import logging
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog
from bench.report import Report, new_parser, parse, reporting
from tests.kv.host import Host, create
from tests.kv.servers import KINDS, running

from swarmnet.core.errors import OutcomeUnknown, Unavailable
from swarmnet.worker.network.kvstore.stores import address
from swarmnet.worker.network.kvstore.stores.open import open_store

_FEW: Final = 2
_HOSTS: Final = 10
_TTL_S: Final = 15.0
"""As `--cluster-store-opt discovery.ttl` by default."""
_ENDPOINTS: Final = 1000
_TIMEOUT_S: Final = 300.0


async def measure(report: Report, kind: str, url: str, folder: Path, rounds: int, endpoints: int) -> None:
    stores = [open_store(address.parse(url, ())) for _ in range(_HOSTS)]
    hosts: list[Host] = []
    try:
        for number, store in enumerate(stores, start=1):
            hosts.append(Host(store, folder / str(number), number, ttl_s=_TTL_S))
            await hosts[-1].present()
            if number == _FEW:
                await _few(report, kind, hosts, rounds)
        await _many(report, kind, hosts, endpoints)
    finally:
        for host in hosts:
            await host.close()
        for store in stores:
            await store.close()


async def _few(report: Report, kind: str, hosts: Sequence[Host], rounds: int) -> None:
    created, visible = [], []
    for number in range(rounds):
        start = time.perf_counter()
        network_id = await create(hosts[0], f"n{number}")
        created.append(time.perf_counter() - start)
    there = hosts[1].registry.cache.endpoints.setdefault(network_id, {})
    for number in range(rounds):
        start = time.perf_counter()
        claim = asyncio.create_task(hosts[0].run(network_id))
        await hosts[1].until(lambda number=number: len(there) > number)  # type: ignore[misc]
        visible.append(time.perf_counter() - start)
        await claim
    report.figure(f"network_create.{kind}", "s", created)
    report.figure(f"endpoint_visible.{kind}", "s", visible)


async def _many(report: Report, kind: str, hosts: Sequence[Host], endpoints: int) -> None:
    network_id = await create(hosts[0], "large", subnet="10.200.0.0/20")
    start, cpu = time.perf_counter(), time.process_time()

    async def some(host: Host) -> None:
        left = endpoints // _HOSTS
        while left:
            with suppress(Unavailable, OutcomeUnknown):  # too slow for once: asked again, as a user would
                await host.run("large")
                left -= 1

    await asyncio.gather(*map(some, hosts))
    for host in hosts:
        there = host.registry.cache.endpoints[network_id]
        await host.until(lambda there=there: len(there) == endpoints, _TIMEOUT_S)  # type: ignore[misc]
    report.figure(f"endpoints_{endpoints}.{kind}", "s", [time.perf_counter() - start])
    report.figure(f"endpoints_{endpoints}_cpu.{kind}", "s", [time.process_time() - cpu])


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--only", choices=KINDS)
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--endpoints", type=int, default=_ENDPOINTS)
    arguments = parse(parser, rounds=2, endpoints=_HOSTS)
    if arguments.endpoints <= 0 or arguments.endpoints % _HOSTS:
        parser.error(f"--endpoints must be a positive multiple of {_HOSTS}, the number of hosts")
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with reporting("kvstore", smoke=arguments.smoke) as report:
        for kind in (arguments.only,) if arguments.only else KINDS:
            with tempfile.TemporaryDirectory() as name, running(kind, Path(name, "server")) as url:
                asyncio.run(measure(report, kind, url, Path(name), arguments.rounds, arguments.endpoints))


if __name__ == "__main__":
    main()
