"""The egress addresses of the containers that are exempt from the egress restrictions one by one.

A container joins and leaves `open-egress` networks while it runs. Moving its address into or out of the open
range would end its connections.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from swarmnet.core.network.datapath.desired import DesiredSandbox
from swarmnet.host.system.files import replace_file


class OpenContainers:
    """The exempt addresses by sandbox id. `file` keeps them through a restart of the worker."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._addresses: dict[str, list[str]] = {}
        with suppress(OSError, ValueError):  # the first pass then exempts the containers again
            self._addresses = json.loads(file.read_bytes())

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(sorted(address for each in self._addresses.values() for address in each))

    def follow(self, sandboxes: Iterable[DesiredSandbox], assigned: Mapping[str, Sequence[str]]) -> None:
        """Exempt the `assigned` addresses of the open containers. Without any, only end exemptions."""
        known = assigned or self._addresses
        wanted = {
            e.id: list(known[e.id]) for e in sandboxes if e.foreign and e.id in known and self._is_open(e)
        }
        if wanted != self._addresses:
            self._addresses = wanted
            try:
                replace_file(self._file, json.dumps(wanted).encode(), durable=False)
            except OSError:  # an outdated list could exempt an address's next owner
                self._file.unlink(missing_ok=True)

    def _is_open(self, sandbox: DesiredSandbox) -> bool:
        """Report whether a container is exempt. The options of a lost network are unknown."""
        return sandbox.open_egress or bool(sandbox.unplugged and sandbox.id in self._addresses)
