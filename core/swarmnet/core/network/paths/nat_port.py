"""The UDP port at which a peer is reached if its router rewrites source ports.

Packets go to the port that the peer's authenticated ones come from, as replies that its router lets in. If
the peer does not hear those, they go in turn to that port and to port 4500, which the router may forward.
"""

from __future__ import annotations

from typing import Final

from swarmnet.core.limits import ESP_IN_UDP_PORT, FALLBACK_SOURCE_PORT

_UNCHANGED: Final = (0, ESP_IN_UDP_PORT, FALLBACK_SOURCE_PORT)
"""Following these would make two workers behind routers swap their ports for ever."""
_TRY_TICKS: Final = 12


class NatPort:
    """The port that packets are `seen` from, and the `target` to send to. 0 means the usual port."""

    def __init__(self) -> None:
        self.seen = self.target = 0
        self._unheard = 0

    def see(self, port: int) -> None:
        """Note the source port of a packet that the kernel has authenticated."""
        if port != self.seen:
            self.seen = port
            if port not in _UNCHANGED:
                self.target, self._unheard = port, 0

    def tick(self, *, is_unheard: bool) -> None:
        """Advance by TICK_S. `is_unheard` means that the peer runs, and does not confirm any transport."""
        self._unheard = self._unheard + 1 if is_unheard else 0
        if self._unheard == _TRY_TICKS:
            self.target, self._unheard = 0 if self.target or self.seen in _UNCHANGED else self.seen, 0
