"""The progress and failures of applying a plan of data path changes to the kernel."""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

import structlog

from swarmnet.core.network.datapath.layout import Layout

log = structlog.get_logger()


@dataclass(slots=True)
class Outcome:
    """The result of data path changes: the `actual` state, and each network's or sandbox's first error.

    `owners` maps UDP ports to network names. After a failure, dependent steps are skipped: no device is built
    without its plaintext-drop rules, no policy without SAs, and no sandbox without its networks.
    """

    actual: Layout
    owners: Mapping[int, str]
    failures: dict[str, str] = field(default_factory=dict)
    _refused: Counter[str] = field(default_factory=Counter)

    def owner(self, port: int) -> str:
        """Return the name of the network that uses a UDP port, or a label for the port if none does."""
        return self.owners.get(port) or f"udp port {port}"

    def failed(self, name: str, reason: str) -> None:
        """Record a failed step. It is logged at debug level, because thousands can fail for one cause."""
        log.debug("kernel rejected a data path step", where=name, reason=reason)
        self.failures.setdefault(name, reason)
        self._refused[name] += 1

    def summary(self) -> dict[str, str]:
        """Return the first error of each failed network or sandbox, with a count of its other errors."""
        more = {name: count - 1 for name, count in self._refused.items()}
        return {
            name: f"{reason} (and {more[name]} more)" if more[name] else reason
            for name, reason in self.failures.items()
        }

    @contextmanager
    def recording_errors(self, name: str, what: str) -> Iterator[None]:
        """Catch an OSError and record it as a failure of the network or sandbox `name`."""
        try:
            yield
        except OSError as error:
            self.failed(name, f"{what}: {error.strerror or error}")
