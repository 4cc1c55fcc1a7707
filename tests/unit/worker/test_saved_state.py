"""Detection of a VM snapshot restore through the vmclock device."""

import asyncio
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.stand_in_manager import StandIn, running
from tests.unit.worker.test_worker_local import Host, join

from swarmnet.worker.system import saved_state


def _page(generation: int, *, notifies: bool = True) -> bytes:
    return struct.pack("<4sI16xQ72xQ", b"VCLK", 112, 0x300 if notifies else 0x100, generation)


def _write_page(page: Path, content: bytes) -> None:
    page.write_bytes(content)


class VmClock:
    """A fake vmclock device, which is readable from a change of the page until the next read."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._page = _page(1)
        self._read = asyncio.Event()

    def close(self) -> None:
        self._reader.close()
        self._writer.close()

    def fileno(self) -> int:
        return self._reader.fileno()

    def read(self) -> bytes:
        with suppress(BlockingIOError):
            self._reader.recv(64)
        self._read.set()
        return self._page

    async def change(self, page: bytes) -> None:
        """Change the page and wait until the worker has read it."""
        await self._read.wait()
        self._read.clear()
        self._page = page
        self._writer.send(b"!")
        await self._read.wait()


class Node:
    """Counts restore notifications in `times`, and fails the first `failures` of them."""

    def __init__(self, failures: int = 0) -> None:
        self._failures = failures
        self.times = 0
        self.done = asyncio.Event()

    async def on_restore(self) -> None:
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


async def test_restore_is_detected_only_when_the_generation_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(saved_state, "_POLL_S", 10 * TIMEOUT_S)
    node, clock = Node(), VmClock()
    with _running(asyncio.create_task(saved_state.follow(clock, node.on_restore))):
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
    """Replace the device with a regular file, which cannot be polled, as on older kernels."""
    path = tmp_path / "vmclock0"
    monkeypatch.setattr(saved_state, "_PATH", path)
    monkeypatch.setattr(saved_state, "_POLL_S", 0.001)
    return path


@pytest.fixture
def page_read(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Return an event that is set when the page is first read."""
    page_read, read = asyncio.Event(), os.pread

    def looking(*asked: int) -> bytes:
        page_read.set()
        return read(*asked)

    monkeypatch.setattr(os, "pread", looking)
    return page_read


@pytest.mark.parametrize("notifies", [False, True])
async def test_restore_is_detected_by_polling_and_retried_until_handled(
    page: Path, page_read: asyncio.Event, *, notifies: bool
) -> None:
    _write_page(page, _page(1, notifies=notifies))
    node = Node(failures=2)
    with _running(asyncio.create_task(saved_state.watch(node.on_restore))):
        async with asyncio.timeout(TIMEOUT_S):
            await page_read.wait()
            _write_page(page, _page(2, notifies=notifies))
            await node.done.wait()
    assert node.times == 3


async def test_host_without_a_vmclock_is_not_watched(page: Path) -> None:
    node = Node()
    await saved_state.watch(node.on_restore)
    _write_page(page, bytes(4096))
    await saved_state.watch(node.on_restore)
    assert node.times == 0


async def test_restored_worker_replaces_its_keys_and_reconnects(
    tmp_path: Path, page: Path, page_read: asyncio.Event
) -> None:
    _write_page(page, _page(1))
    host, manager = Host(tmp_path), StandIn()
    async with running(manager), host.up() as stub:
        await join(stub, manager)
        await page_read.wait()
        assert (host.kernel.rollback, host.gossip.boots) == (0, 1)
        _write_page(page, _page(2))
        await (await manager.stream()).next("hello")
        assert (host.kernel.rollback, host.gossip.boots) == (1, 2)
