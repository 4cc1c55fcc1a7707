"""The current dashboard view, versioned so that each browser receives only the parts that changed."""

import json
import threading
from collections.abc import Callable, Mapping
from typing import Self

from swarmnet.cli.dashboard.view import View


class Stream:
    """The latest dashboard view, written by one thread and read by many. Slow readers skip versions."""

    def __init__(self, watched: Callable[[bool], object]) -> None:
        """Create an empty stream. `watched` is called, under a lock, with whether any browser is reading."""
        self._watched = watched
        self._changed = threading.Condition()
        self._parts: dict[str, tuple[int, bytes]] = {}
        self._version = self._readers = 0

    def show(self, view: View) -> None:
        parts = {name: json.dumps(part, separators=(",", ":")).encode() for name, part in view.items()}
        with self._changed:
            changed = {name: raw for name, raw in parts.items() if self._part(name) != raw}
            if changed:
                self._version += 1
                self._parts.update((name, (self._version, raw)) for name, raw in changed.items())
                self._changed.notify_all()

    def _part(self, name: str) -> bytes:
        return self._parts.get(name, (0, b""))[1]

    def after(self, version: int, timeout_s: float) -> tuple[int, Mapping[str, bytes]]:
        """Wait for a dashboard view newer than `version`. Return its version and changed parts, if any."""
        with self._changed:
            self._changed.wait_for(lambda: self._version > version, timeout_s)
            newer = {name: raw for name, (changed, raw) in self._parts.items() if changed > version}
            return self._version, newer

    def __enter__(self) -> Self:
        """Count a browser as reading the dashboard stream until the context exits."""
        self._count(1)
        return self

    def __exit__(self, *error: object) -> None:
        self._count(-1)

    def _count(self, more: int) -> None:
        with self._changed:
            self._readers += more
            self._watched(self._readers > 0)
