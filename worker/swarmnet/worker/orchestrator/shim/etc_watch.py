"""Restoration of a task's own files in /etc, for tasks of the image `host`.

Replacing a file on the host, as a DHCP client does with resolv.conf, detaches the mounts on it in all
namespaces.
"""

import select
import time

from swarmnet.worker.orchestrator.sandbox import rootfs
from swarmnet.worker.orchestrator.shim.supervision import KEEPER_SIGNALS, MAX_POLL_MS, open_signalfd

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

_RETRY_MS = 1000
"""The retry interval while the host lacks one of the files."""


class EtcWatch:
    """A watch on a task's open `mountinfo` file. It ignores files that the service's own mounts cover."""

    def __init__(self, names: Iterable[str], mountinfo: int) -> None:
        self._signals = open_signalfd(KEEPER_SIGNALS)
        self._poll = select.poll()
        self._poll.register(self._signals, select.POLLIN)
        self._poll.register(mountinfo, select.POLLPRI)
        self._names = [name for name in names if rootfs.is_etc_file_mounted(name)]

    def wait(self, deadline: float | None) -> None:
        """Keep the files mounted until a signal is pending or the monotonic `deadline` passes."""
        while deadline is None or time.monotonic() < deadline:
            timeout_ms: float = MAX_POLL_MS if self._remount() else _RETRY_MS
            if deadline is not None:
                timeout_ms = min(timeout_ms, max(deadline - time.monotonic(), 0) * 1000)
            if self._signals in dict(self._poll.poll(timeout_ms)):
                return

    def _remount(self) -> bool:
        """Mount the files that were detached, and report whether all are mounted now."""
        complete = True
        for name in self._names:
            try:
                if not rootfs.is_etc_file_mounted(name):
                    rootfs.mount_etc_file(name)
            except OSError:
                complete = False
        return complete
