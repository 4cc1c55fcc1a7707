"""Detection of a restore from a VM snapshot, through the hypervisor's vmclock device.

After a restore, the kernel would send ESP sequence numbers a second time. The managers detect a restore too,
but only when the node next contacts them.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

import structlog

from swarmnet.core.vm_clock import PAGE_BYTES, VmClock, read_page

log = structlog.get_logger()

_PATH: Final = Path("/dev/vmclock0")
"""Available since Linux 6.13."""
_POLL_S: Final = 1.0


class Device(Protocol):
    """An open vmclock device."""

    def fileno(self) -> int: ...
    def read(self) -> bytes:
        """Return the device's page. Raise OSError while the hypervisor is updating it."""


class _VmClockDevice:
    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def fileno(self) -> int:
        return self._descriptor

    def read(self) -> bytes:
        return os.pread(self._descriptor, PAGE_BYTES, 0)

    def close(self) -> None:
        os.close(self._descriptor)


async def watch(on_restore: Callable[[], Awaitable[object]]) -> None:
    """Await `on_restore` after each restore, retrying on OSError. Return if the host has no vmclock."""
    try:
        device = _VmClockDevice(_PATH)
    except OSError:
        return
    try:
        await follow(device, on_restore)
    finally:
        device.close()


async def follow(device: Device, on_restore: Callable[[], Awaitable[object]]) -> None:
    known = seen = _read_clock(device)
    while known is not None:
        await _wait(device, notifies=seen is not None and seen.notifies)
        seen = _read_clock(device)
        if seen is None or seen.generation == known.generation:
            continue
        log.warning("host was restored from a saved state; replacing its keys")
        try:
            await on_restore()
        except OSError as error:
            log.warning("failed to replace keys; the old ones are still in use", error=str(error))
        else:
            known = seen


def _read_clock(device: Device) -> VmClock | None:
    try:
        return read_page(device.read())
    except OSError:
        return None


async def _wait(device: Device, *, notifies: bool) -> None:
    """Wait until the page changes, or for at most one polling interval."""
    loop, changed = asyncio.get_running_loop(), asyncio.Event()
    if notifies:
        with suppress(PermissionError):  # older kernels cannot poll the device
            loop.add_reader(device.fileno(), changed.set)
    try:
        async with asyncio.timeout(_POLL_S):
            await changed.wait()
    except TimeoutError:
        pass
    finally:
        loop.remove_reader(device.fileno())
