"""Decides whether this host can start tasks."""

from __future__ import annotations


class HostHealth:
    """The verdict of the host's probes. Without probes, the host is always healthy."""

    @property
    def fault(self) -> str:
        """The reason that no task can start; empty if the host is healthy."""
        return ""

    async def check(self) -> str:
        """Probe now, with a deadline, and return `fault`."""
        return self.fault
