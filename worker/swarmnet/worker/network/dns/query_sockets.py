"""DNS sockets that survive a worker restart in systemd's file descriptor store.

Queries wait in the sockets and the next worker answers them immediately; otherwise the C library would retry
only after 5 s. Without systemd, each worker opens new sockets.
"""

from collections.abc import Callable, Collection
from typing import ParamSpec

import structlog

from swarmnet.host.daemon import systemd
from swarmnet.worker.network.dns.early_answers import EARLY_ANSWERS, STORE_PREFIX, Sockets
from swarmnet.worker.network.dns.resolver import OpenSockets

log = structlog.get_logger()

P = ParamSpec("P")


class QuerySockets:
    """Provides each sandbox's DNS sockets. `run_in_sandbox` calls a function in a sandbox's namespace."""

    def __init__(self, run_in_sandbox: OpenSockets) -> None:
        self._run_in_sandbox = run_in_sandbox
        inherited = EARLY_ANSWERS.take_sockets()
        self._stored = set(inherited)
        self._inherited = {sandbox_id: pair for sandbox_id, pair in inherited.items() if pair}

    async def sockets(self, sandbox_id: str, listen: Callable[[], Sockets]) -> Sockets:
        """Return the sockets inherited from the previous worker, or open new ones with `listen`."""
        if (inherited := self._inherited.pop(sandbox_id, None)) is not None:
            return inherited
        if sandbox_id in self._stored:  # a stored socket would still occupy the port
            _notify_systemd(systemd.remove_descriptors, STORE_PREFIX + sandbox_id)
        sockets = await self._run_in_sandbox(sandbox_id, listen)
        self._stored.add(sandbox_id)
        _notify_systemd(
            systemd.store_descriptors, STORE_PREFIX + sandbox_id, [each.fileno() for each in sockets]
        )
        return sockets

    def keep_only(self, sandbox_ids: Collection[str]) -> None:
        """Release the sockets of all other sandboxes, because an open socket keeps its namespace alive."""
        for gone in self._stored - set(sandbox_ids):
            for each in self._inherited.pop(gone, ()):
                EARLY_ANSWERS.release(each)
                each.close()
            self._stored.discard(gone)
            _notify_systemd(systemd.remove_descriptors, STORE_PREFIX + gone)


def _notify_systemd(call: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
    """Call systemd, only logging a failure: it affects nothing but DNS latency during a restart."""
    try:
        call(*args, **kwargs)
    except OSError as error:
        log.warning("failed to update systemd's file descriptor store", error=str(error))
