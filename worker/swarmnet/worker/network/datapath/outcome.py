"""What became of a plan while it is executed."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

import structlog

from swarmnet.core.network.datapath.layout import Layout

log = structlog.get_logger()


@dataclass(slots=True)
class Outcome:
    """`actual` is kept true step by step; `failures`: of each network or task, the first thing that failed.

    `owners` names the network of each UDP port. Once a step of a network has failed, no later step that would
    build on it is taken: no device without guards, no policy without SAs, no task without its networks.
    """

    actual: Layout
    owners: Mapping[int, str]
    failures: dict[str, str] = field(default_factory=dict)
    _refused: Counter[str] = field(default_factory=Counter)

    def owner(self, port: int) -> str:
        """The network with that port, or the port, for what a network left that is no longer wanted."""
        return self.owners.get(port) or f"udp port {port}"

    def failed(self, name: str, reason: str) -> None:
        """Each is in the debug log; thousands may fail for one cause."""
        log.debug("data path refused", where=name, reason=reason)
        self.failures.setdefault(name, reason)
        self._refused[name] += 1

    def told(self) -> dict[str, str]:
        """`failures`, each with how many more there were."""
        more = {name: count - 1 for name, count in self._refused.items()}
        return {
            name: f"{reason} (and {more[name]} more)" if more[name] else reason
            for name, reason in self.failures.items()
        }

    @contextmanager
    def recording_errors(self, name: str, what: str) -> Iterator[None]:
        """The system's refusal of a step becomes the failure of its network or task."""
        try:
            yield
        except OSError as error:
            self.failed(name, f"{what}: {error.strerror or error}")
