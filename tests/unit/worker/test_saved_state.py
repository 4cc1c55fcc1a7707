"""A machine that was loaded from a saved state, as its hypervisor tells the worker."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from tests.timeouts import TIMEOUT_S
from tests.unit.stand_in_manager import StandIn, running
from tests.unit.worker.test_worker_local import Host, join

from swarmnet.worker import saved_state


def _page(generation: int, *, notifies: bool = True) -> bytes:
    return struct.pack("<4sI16xQ72xQ", b"VCLK", 112, 0x300 if notifies else 0x100, generation)


def _show(page: Path, content: bytes) -> None:
    page.write_bytes(content)


class VmClock:
    """As the kernel's device: readable from when the page has changed until it is read."""

    def __init__(self) -> None:
        self._told, self._teller = socket.socketpair()
        self._told.setblocking(False)
        self._page = _page(1)
        self._read = asyncio.Event()

    def close(self) -> None:
        self._told.close()
        self._teller.close()

    def fileno(self) -> int:
        return self._told.fileno()

    def read(self) -> bytes:
        with suppress(BlockingIOError):
            self._told.recv(64)
        self._read.set()
        return self._page

    async def change(self, page: bytes) -> None:
        """Returns once the worker has seen it."""
        await self._read.wait()
        self._read.clear()
        self._page = page
        self._teller.send(b"!")
        await self._read.wait()


class Node:
    """Told `times` that it was put back; the first `failures` of them fail."""

    def __init__(self, failures: int = 0) -> None:
        self._failures = failures
        self.times = 0
        self.done = asyncio.Event()

    async def put_back(self) -> None:
        self.times += 1
        if self.times <= self._failures:
            raise OSError("no space left on device")
        self.done.set()


@contextmanager
def _running(work: asyncio.Task[None]) -> Iterator[None]:
    try:
        yield
    finally:
        work.cancel()


async def test_it_is_noticed_when_the_page_says_so_and_not_when_the_clock_was_set(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(saved_state, "_POLL_S", 10 * TIMEOUT_S)
    node, clock = Node(), VmClock()
    with _running(asyncio.create_task(saved_state.follow(clock, node.put_back))):
        async with asyncio.timeout(TIMEOUT_S):
            for _ in range(2):
                await clock.change(_page(1))
            assert node.times == 0
            await clock.change(_page(2))
            await node.done.wait()
            await clock.change(_page(2))
    assert node.times == 1
    clock.close()


@pytest.fixture
def page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file in place of the device: nobody can wait for it, as on older kernels."""
    path = tmp_path / "vmclock0"
    monkeypatch.setattr(saved_state, "_PATH", path)
    monkeypatch.setattr(saved_state, "_POLL_S", 0.001)
    return path


@pytest.fixture
def looked(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Set once somebody has looked at the page."""
    looked, read = asyncio.Event(), os.pread

    def looking(*asked: int) -> bytes:
        looked.set()
        return read(*asked)

    monkeypatch.setattr(os, "pread", looking)
    return looked


@pytest.mark.parametrize("notifies", [False, True])
async def test_it_is_noticed_where_nobody_can_wait_for_it_and_told_again_until_all_is_done(
    page: Path, looked: asyncio.Event, *, notifies: bool
) -> None:
    _show(page, _page(1, notifies=notifies))
    node = Node(failures=2)
    with _running(asyncio.create_task(saved_state.watch(node.put_back))):
        async with asyncio.timeout(TIMEOUT_S):
            await looked.wait()
            _show(page, _page(2, notifies=notifies))
            await node.done.wait()
    assert node.times == 3


async def test_a_machine_without_such_a_clock_is_left_alone(page: Path) -> None:
    node = Node()
    await saved_state.watch(node.put_back)
    _show(page, bytes(4096))
    await saved_state.watch(node.put_back)
    assert node.times == 0


async def test_a_worker_that_was_put_back_uses_its_keys_anew_and_asks_the_managers(
    tmp_path: Path, page: Path, looked: asyncio.Event
) -> None:
    _show(page, _page(1))
    host, manager = Host(tmp_path), StandIn()
    async with running(manager), host.up() as stub:
        await join(stub, manager)
        await looked.wait()
        assert (host.kernel.doubted, host.gossip.boots) == (0, 1)
        _show(page, _page(2))
        await (await manager.stream()).next("hello")
        assert (host.kernel.doubted, host.gossip.boots) == (1, 2)
