"""An operator who looks on: `status` during faults, `node wait` after changes of rules, and conditions."""

import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from tests.explore.driver.swarm import Swarm
from tests.explore.model.excuses import TABLE
from tests.explore.model.judge import Reading
from tests.explore.model.sickness import Condition, Report
from tests.explore.model.state import Model

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.blocking import BlockingClient
from swarmnet.core.errors import SwarmnetError

_STATUS_S: Final = 1.0
_FIRST_STATUS_S: Final = min(each.shown_s for each in TABLE)
_POLL_S: Final = 0.1
_CONDITIONS: Final = {types.ConditionKind.Value(f"CONDITION_KIND_{each.name}"): each for each in Condition}


class Watcher:
    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self.readings: list[Reading] = []
        self.confirmations: list[tuple[float, float]] = []
        """When each successful `node wait` began and returned."""
        self.reports: list[tuple[Report, float]] = []
        """Each appearance of a sick host's condition, and its time."""
        for each in (self._read_status, self._confirm_rules, self._read_conditions):
            threading.Thread(target=each, daemon=True).start()

    def _read_status(self) -> None:
        due = {}
        while True:
            time.sleep(self._swarm.limit_s(_STATUS_S))
            model, now = self._swarm.model, time.monotonic()
            due = {each: due.get(each, now + _FIRST_STATUS_S) for each in model.faults}
            if any(each <= now for each in due.values()) and model.serving_manager():
                self.readings.append(self._run(model, "status"))

    def _read_conditions(self) -> None:
        clients, known = self._swarm.new_clients(timeout_s=self._swarm.limit_s(2)), set()
        disks = self._swarm.model.setup.disks
        while True:
            time.sleep(_STATUS_S)
            if manager := self._swarm.model.serving_manager():
                with suppress(SwarmnetError):
                    earlier, known = known, set(conditions(clients[manager], disks=disks))
                    self.reports.extend((each, time.monotonic()) for each in known - earlier)

    def _confirm_rules(self) -> None:
        known = {}
        while True:
            time.sleep(self._swarm.limit_s(_POLL_S))
            model = self._swarm.model
            earlier, known = known, _rules(model)
            if model.serving_manager() and any(known.get(name, e) != e for name, e in earlier.items()):
                reading = self._run(model, "node", "wait", f"--timeout={self._swarm.limit_s(5):.0f}s")
                self.confirmations += [reading[:2]] * reading.is_green

    def _run(self, model: Model, *words: str) -> Reading:
        """Run a command in a process of its own, since `Swarm.attempt` redirects this one's output."""
        run_dir = self._swarm.lab.run_dir(model.serving_manager())
        variables = {"SWARMNET_RUN_DIR": str(run_dir), "SWARMNET_CONTEXT": "default"}
        argv, asked = [Path(sys.executable).with_name("swarmnet"), *words], time.monotonic()
        done = subprocess.run(argv, env=variables, capture_output=True, check=False)
        return Reading(asked, time.monotonic(), done.returncode == 0)


def conditions(api: BlockingClient, *, disks: bool) -> Iterator[Report]:
    """Yield the conditions of sick hosts. With `disks`, the manager also asks its peers for theirs."""
    nodes = [each.node for each in api.ListNodes(control.ListNodesRequest()).nodes]
    hosts = {each.meta.id: each.hostname for each in nodes}
    for node in nodes:
        for each in node.capabilities.conditions:
            if condition := _CONDITIONS.get(each.kind):
                yield Report(node.hostname, condition, hosts.get(each.peer_node_id, ""), each.subject)
    for member in api.GetRaftStatus(control.GetRaftStatusRequest(disks=disks)).members:
        if member.disk_fault:
            yield Report(
                member.hostname, Condition.CANNOT_RUN_TASKS, "", control.DiskFault.Name(member.disk_fault)
            )


def _rules(model: Model) -> dict[str, object]:
    rules = {name: (each.policy, each.allow_from) for name, each in model.networks.items()}
    return rules | {
        name: (each.allow_from, each.allow_to, each.egress_policy, {e.source for e in each.ports.values()})
        for name, each in model.services.items()
    }
