"""Benchmark of networks without managers, for each kind of cluster store.

    network_create     the latency of `network create`
    endpoint_visible   from claiming a task's address on one host until another host sees it
    endpoints_1000     1,000 concurrent claims from ten hosts on one network, until every host sees all
    endpoints_1000_cpu the CPU time for that of all ten hosts, excluding the store

The stores are single servers that sync to disk. Consul is an in-memory fake in Python, so its figures measure
only the client. All hosts run in one process and program no kernel. There is no comparison with docker, which
no longer has this mode.
"""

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

_LATENCY_HOSTS: Final = 2
_HOSTS: Final = 10
_TTL_S: Final = 15.0
"""The default of `--cluster-store-opt discovery.ttl`."""
_ENDPOINTS: Final = 1000
_TIMEOUT_S: Final = 300.0


async def measure(report: Report, kind: str, url: str, folder: Path, rounds: int, endpoints: int) -> None:
    stores = [open_store(address.parse(url, ())) for _ in range(_HOSTS)]
    hosts: list[Host] = []
    try:
        for number, store in enumerate(stores, start=1):
            hosts.append(Host(store, folder / str(number), number, ttl_s=_TTL_S))
            await hosts[-1].present()
            if number == _LATENCY_HOSTS:
                await _measure_latency(report, kind, hosts, rounds)
        await _measure_bulk(report, kind, hosts, endpoints)
    finally:
        for host in hosts:
            await host.close()
        for store in stores:
            await store.close()


async def _measure_latency(report: Report, kind: str, hosts: Sequence[Host], rounds: int) -> None:
    created, visible = [], []
    for number in range(rounds):
        start = time.perf_counter()
        network_id = await create(hosts[0], f"n{number}")
        created.append(time.perf_counter() - start)
    cached = hosts[1].registry.cache.endpoints.setdefault(network_id, {})
    for number in range(rounds):
        start = time.perf_counter()
        claim = asyncio.create_task(hosts[0].run(network_id))
        await hosts[1].until(lambda number=number: len(cached) > number)  # type: ignore[misc]
        visible.append(time.perf_counter() - start)
        await claim
    report.figure(f"network_create.{kind}", "s", created)
    report.figure(f"endpoint_visible.{kind}", "s", visible)


async def _measure_bulk(report: Report, kind: str, hosts: Sequence[Host], endpoints: int) -> None:
    network_id = await create(hosts[0], "large", subnet="10.200.0.0/20")
    start, cpu = time.perf_counter(), time.process_time()

    async def claim_share(host: Host) -> None:
        left = endpoints // _HOSTS
        while left:
            with suppress(Unavailable, OutcomeUnknown):  # retry after a timeout, as a user would
                await host.run("large")
                left -= 1

    await asyncio.gather(*map(claim_share, hosts))
    for host in hosts:
        cached = host.registry.cache.endpoints[network_id]
        await host.until(lambda cached=cached: len(cached) == endpoints, _TIMEOUT_S)  # type: ignore[misc]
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
