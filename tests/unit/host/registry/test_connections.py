"""A registry is reached at any of its addresses that answers. All of them are on loopback."""

import socket
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from tests.unit.worker.orchestrator.images.test_registry_faults import Registry, registry, start

from swarmnet.host.registry import settings
from swarmnet.host.registry.client import Patience, Repository
from swarmnet.host.registry.endpoint import Endpoint
from swarmnet.host.registry.failures import Temporary

__all__ = ["registry", "start"]

Address = tuple[str, int]
Publish = Callable[..., None]


@pytest.fixture
def publish(monkeypatch: pytest.MonkeyPatch) -> Publish:
    """Return a function that sets the addresses of every name."""
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setenv(settings.ALLOWED, "registry.test")
    monkeypatch.setenv(settings.INSECURE, "registry.test")

    def published(*addresses: Address, on_lookup: Callable[[], None] = lambda: None) -> None:
        def look_up(*_: Any) -> Any:
            on_lookup()
            return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", each) for each in addresses]

        monkeypatch.setattr(socket, "getaddrinfo", look_up)

    return published


@pytest.fixture
def silent() -> Iterator[Address]:
    """A listener whose queue is full, so that it drops every SYN."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, socket.socket() as queued:
        queued.connect(server.getsockname())
        yield server.getsockname()


@pytest.fixture
def closed() -> Iterator[Address]:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()


def test_silent_addresses_do_not_hold_up_a_working_one(
    registry: Registry, publish: Publish, silent: Address, closed: Address
) -> None:
    publish(silent, closed, silent, registry.server.server_address)
    began = time.monotonic()
    assert Repository("registry.test/app:1", {}, Patience((), 0)).digest() == registry.digest
    assert time.monotonic() - began < 30, "no address may use up its timeout"


def test_failure_of_all_addresses_has_one_reason(publish: Publish, silent: Address, closed: Address) -> None:
    for addresses, reason in (((closed, closed), "Connection refused"), ((closed, silent), "timed out")):
        publish(*addresses)
        with pytest.raises(Temporary, match=f"^cannot reach registry.test: {reason}$"):
            Endpoint("registry.test", "app", {}, 0.3 if silent in addresses else 30).request("GET", "", {})


def test_slow_lookup_does_not_count_as_silence(
    registry: Registry, publish: Publish, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, lookups_s = time.monotonic, []
    monkeypatch.setattr(time, "monotonic", lambda: clock() + sum(lookups_s))
    publish(registry.server.server_address, on_lookup=lambda: lookups_s.append(100))
    assert Repository("registry.test/app:1", {}, Patience((), 0)).digest() == registry.digest
