"""Makes unit tests independent of the machine.

The product's timeouts are scaled up, so that a stall of the machine does not trigger one.
A test of a timeout sets it itself, with `monkeypatch` or `keep_grpc_timeout`.
Compiled modules keep their constants.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Iterator
from functools import cache
from importlib import import_module
from inspect import signature
from pathlib import Path
from types import ModuleType
from typing import Final

import grpc.aio
import pytest
from aiohttp import ClientTimeout
from tests.support.timeouts import NEVER_S, SCALE, TIMEOUT_S

from swarmnet.worker.network.firewall import xtables
from swarmnet.worker.network.netlink import conntrack_settings

_PACKAGES: Final = ("host", "client", "manager", "worker", "cli")  # `core` waits for nothing
_GRPC_TIMEOUTS: Final = dict.fromkeys(
    (
        "grpc.http2.ping_timeout_ms",
        "grpc.keepalive_timeout_ms",
        "grpc.min_reconnect_backoff_ms",  # the connect timeout
        "grpc.server_handshake_timeout_ms",
    ),
    int(1000 * NEVER_S),
)
_GRPC_FACTORIES: Final = (
    (grpc, "insecure_channel"),
    (grpc, "secure_channel"),
    (grpc.aio, "insecure_channel"),
    (grpc.aio, "secure_channel"),
    (grpc.aio, "server"),
)


def _with_long_timeouts(make: Callable[..., object]) -> Callable[..., object]:
    """Wrap a function that makes a gRPC channel or server, and override the timeouts in its options."""
    parameters = signature(make)

    def wrapper(*positional: object, **named: object) -> object:
        given = parameters.bind(*positional, **named).arguments
        options = dict(given.get("options") or ()) | _GRPC_TIMEOUTS
        return make(**given | {"options": tuple(options.items())})

    return wrapper


@cache
def _timeouts() -> list[tuple[ModuleType, str]]:
    """Return each constant whose name ends with TIMEOUT_S, in every module that defines or imports it.

    All are imported here, before any is scaled: a later import would copy a scaled constant for good.
    """
    roots = [Path(__file__).parents[2] / each for each in _PACKAGES]
    names = [
        ".".join(file.relative_to(root).with_suffix("").parts)
        for root in roots
        for file in sorted(root.glob("swarmnet/**/*.py"))
        if b"TIMEOUT_S" in file.read_bytes()
    ]
    modules = [import_module(each) for each in names]
    return [(module, name) for module in modules for name in vars(module) if name.endswith("TIMEOUT_S")]


@pytest.fixture(scope="module", autouse=True)
def long_timeouts() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for module, name in _timeouts():
            patch.setattr(module, name, SCALE * getattr(module, name))
        patch.setattr("swarmnet.cli.docker_api.engine._PING", ClientTimeout(total=NEVER_S))
        for module, name in _GRPC_FACTORIES:
            patch.setattr(module, name, _with_long_timeouts(getattr(module, name)))
        yield


@pytest.fixture(scope="module", autouse=True)
async def no_abandoned_tasks() -> AsyncIterator[None]:
    """Cancel the tasks that a file leaves behind. Otherwise, their collection could fail any later test."""
    before = asyncio.all_tasks()
    yield
    abandoned = asyncio.all_tasks() - before - {asyncio.current_task()}
    for each in abandoned:
        each.cancel()
    async with asyncio.timeout(TIMEOUT_S):
        await asyncio.gather(*abandoned, return_exceptions=True)


@pytest.fixture(scope="module", autouse=True)
def debian_remedies() -> Iterator[None]:
    """Make remedies name Debian 12's packages on every system."""
    release = {"ID": "debian", "VERSION_CODENAME": "bookworm"}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("platform.freedesktop_os_release", release.copy)
        yield


@pytest.fixture(scope="module", autouse=True)
def no_docker_swarm() -> Iterator[None]:
    """Keep tests from asking this machine's engine whether it is in a swarm."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("swarmnet.host.system.docker_swarm.ENGINE", Path("/nonexistent"))
        yield


@pytest.fixture(scope="module", autouse=True)
def processor_without_amx() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("swarmnet.cli.lab.uml_registers._PROCESSORS", Path(os.devnull))
        yield


@pytest.fixture(autouse=True)
def idle_host(request: pytest.FixtureRequest) -> Iterator[None]:
    """Make every disk half empty, and hide conntrack and iptables. Tests that need root use the real ones."""
    statvfs = os.statvfs

    def half_empty(path: Path) -> os.statvfs_result:
        real, total, free = statvfs(path), 1 << 24, 1 << 23  # of blocks, and of inodes
        return os.statvfs_result((4096, 4096, *(total, free, free) * 2, real.f_flag, real.f_namemax))

    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("root"):
            patch.setattr(os, "statvfs", half_empty)
            patch.setattr(conntrack_settings, "_SETTINGS", Path("/nonexistent/netfilter"))
            patch.setattr(xtables.Family, "used_tables", lambda _: [])
        yield


@pytest.fixture
def keep_grpc_timeout(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Return a function that leaves one gRPC option as the product sets it, for a test of that timeout."""
    return lambda option: monkeypatch.delitem(_GRPC_TIMEOUTS, option)
