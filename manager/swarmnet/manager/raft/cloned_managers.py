"""Hosts that say that they are a manager which is elsewhere: one directory is a copy of the other's.

They are refused, and try again every second. So whoever was not heard for some is gone.
"""

from __future__ import annotations

from typing import Final

_GONE_S: Final = 5.0
_REPORT_AGAIN_S: Final = 300.0
"""A duplicate that returns after this long is reported again."""


class DuplicateTracker:
    """Tracks hosts that connect with the identity of an already connected manager, from a copied directory.

    They are rejected and retry every second, so one that stays silent for a few seconds is gone. Times are
    monotonic seconds.
    """

    def __init__(self) -> None:
        self._tried: dict[str, tuple[str, float]] = {}

    def note(self, node_id: str, address: str, now: float) -> bool:
        """Record a connection attempt by a duplicate. Return True if it should be reported as new."""
        before, tried = self._tried.get(node_id, ("", 0.0))
        self._tried[node_id] = address, now
        return before != address or now > tried + _REPORT_AGAIN_S

    def of(self, node_id: str, now: float) -> str:
        """Return the address of an active duplicate of the manager, or an empty string."""
        address, tried = self._tried.get(node_id, ("", 0.0))
        return address if now <= tried + _GONE_S else ""
