"""What makes the workers' hosts busy: full conntrack tables, and the traffic of load_client.py."""

import pickle
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from tests.explore.driver import conntrack
from tests.explore.driver.swarm import Swarm
from tests.explore.model.names import Lookup, all_lookups
from tests.explore.model.routes import Flow, Route, all_routes

_PER_SECOND: Final = {"connections": 100, "lookups": 100, "UDP flows": 40}
_SANDBOX_SHARE: Final = 5
"""A host's own namespace has this many times the entries of each sandbox."""
_EMULATION: Final = 20
"""The divisor of the rates in user-mode-linux and qemu."""


class Load:
    """The load of a lab with `busy`. It follows the placement from check to check, and is not judged."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self._client: subprocess.Popen[bytes] | None = None

    def renew(self) -> dict[str, int]:
        """Fill the tables, and aim the traffic at the present tasks. Return the counts of the last round."""
        model, placement = self._swarm.model, self._swarm.placement
        if not model.setup.busy:
            return {}
        routes = [
            each
            for each in all_routes(model, placement)
            if each.servers and each.flow is Flow.NEW and each.verdict(model).passes
        ]
        # Balanced routes count thrice, since their entries are the ones that a deploy must clean up.
        routes += [each for each in routes if each.service] * 2
        targets = {
            "connections": [each for each in routes if each.protocol == "tcp"],
            "lookups": list(all_lookups(model, placement)),
            "UDP flows": [each for each in routes if each.protocol == "udp"],
        }
        return {"busy namespaces": self._fill_tables()} | self._aim(targets)

    def stop(self) -> dict[str, int]:
        return self._aim({}) if self._client else {}

    def _fill_tables(self) -> int:
        lab, setup, filled = self._swarm.lab, self._swarm.model.setup, 0
        for host in map(lab.host, setup.workers):
            sandboxes = Path(lab.network_namespace(host, "/run/swarmnet/netns")).glob("t-*")
            wanted = dict.fromkeys(map(str, sandboxes), setup.busy // _SANDBOX_SHARE)
            for namespace, entries in (wanted | {lab.network_namespace(host): setup.busy}).items():
                with suppress(OSError):  # the sandbox of an ended task can go at any time
                    conntrack.top_up(namespace, entries)
                    filled += conntrack.size(namespace) > entries / 2
        return filled

    def _aim(self, targets: dict[str, list[Route] | list[Lookup]]) -> dict[str, int]:
        setup = self._swarm.model.setup
        divisor = _EMULATION if setup.emulated or setup.qemu else 1
        self._client = self._client or subprocess.Popen(
            [sys.executable, "-m", "tests.explore.driver.load_client"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=Path(__file__).parents[3],
        )
        streams = [(kind, _PER_SECOND[kind] / divisor, each) for kind, each in targets.items() if each]
        pickle.dump(streams, self._client.stdin)
        self._client.stdin.flush()
        return {f"busy {kind} answered": each for kind, each in pickle.load(self._client.stdout).items()}
