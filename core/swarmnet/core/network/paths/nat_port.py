"""The UDP port at which a peer is reached if its router rewrites source ports.

Packets go to the port that the peer's authenticated ones come from, as replies that its router lets in. If
the peer does not hear those, they go in turn to that port and to port 4500, which the router may forward.
"""

from typing import Final

from swarmnet.core.limits import ESP_IN_UDP_PORT, FALLBACK_SOURCE_PORT

_UNCHANGED: Final = (0, ESP_IN_UDP_PORT, FALLBACK_SOURCE_PORT)
"""Following these would make two workers behind routers swap their ports for ever."""
_TRY_TICKS: Final = 12
_PROVEN_TICKS: Final = 120
"""The wait before leaving a port that has worked and that the peer still sends from. The probes may be lost
for another reason, and trying port 4500 cuts all traffic unless the router forwards it."""


class NatPort:
    """The port that packets are `seen` from, and the `target` to send to. 0 means the usual port.

    `behind_nat` is about this host. The peer's packets may then go to a mapping that has been lost.
    """

    def __init__(self, *, behind_nat: bool) -> None:
        self.seen = self.target = 0
        self._behind_nat = behind_nat
        self._unheard = self._heard = 0

    def see(self, port: int) -> None:
        """Note the source port of a packet that the kernel has authenticated."""
        if port != self.seen:
            self.seen = port
            if port not in _UNCHANGED:
                self._aim_at(port)

    def tick(self, *, is_alive: bool, is_quiet: bool, is_heard: bool) -> None:
        """Advance by TICK_S. `is_heard` is the peer's last report, and `is_quiet` means the next is late."""
        # A host without NAT hears every peer that probes, so silence only shows that the peer is busy.
        is_unheard = is_alive and (self._behind_nat if is_quiet else not is_heard)
        self._unheard = self._unheard + 1 if is_unheard else 0
        self._heard += is_heard and not is_quiet
        is_proven = self._heard >= _TRY_TICKS and self.target == self.seen and not self._behind_nat
        if self._unheard >= (_PROVEN_TICKS if is_proven else _TRY_TICKS):
            self._aim_at(0 if self.target or self.seen in _UNCHANGED else self.seen)

    def _aim_at(self, port: int) -> None:
        self.target, self._unheard, self._heard = port, 0, 0
