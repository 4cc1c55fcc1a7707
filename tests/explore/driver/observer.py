"""A record of when each address was in use, and of the services that started tasks."""

from __future__ import annotations

import math
import threading
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from tests.explore.driver.swarm import Swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.blocking import BlockingClient
from swarmnet.core.errors import SwarmnetError

_POLL_S: Final = 0.5


@dataclass
class Vacancy:
    """A period in which an address that was used before is sure to have had no owner."""

    since: float
    until: float
    last_host: str


class Observer:
    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm
        self._clients = swarm.new_clients(timeout_s=swarm.limit_s(2))
        self._hosts: dict[str, str] = {}
        self._holders: dict[str, str] = {}
        """The node of each address in use. A virtual IP has none."""
        self._vacancies: defaultdict[str, list[Vacancy]] = defaultdict(list)
        self._polled_at = 0.0
        self._services: dict[str, str] = {}
        """The service of each task that was ever seen on a node."""
        threading.Thread(target=self._run, daemon=True).start()

    def services_with_new_tasks(self, old: set[str]) -> frozenset[str]:
        """Return the services of the tasks seen since the last call, except for the tasks in `old`."""
        seen, self._services = self._services, {}
        return frozenset(service for task, service in list(seen.items()) if task not in old)

    def vacancy(self, address: str, begin: float, end: float) -> Vacancy | None:
        """Return the vacancy that covers a whole period, if there is one."""
        periods = self._vacancies.get(address, ())
        return next((e for e in periods if e.since <= begin and end <= min(e.until, self._polled_at)), None)

    def _run(self) -> None:
        while True:
            if manager := self._swarm.model.serving_manager():
                with suppress(SwarmnetError):
                    self._poll(self._clients[manager])
            time.sleep(self._swarm.limit_s(_POLL_S))

    def _poll(self, api: BlockingClient) -> None:
        began = time.monotonic()
        tasks = [
            e for e in api.ListTasks(control.ListTasksRequest()).tasks if e.state <= types.TASK_STATE_RUNNING
        ]
        owners = [(each, task.node_id) for task in tasks for each in task.attachments]
        services = api.ListServices(control.ListRequest()).services
        owners += [(each, "") for view in services for each in view.service.virtual_addresses]
        if any(node not in self._hosts for _, node in owners if node):
            self._hosts |= {
                e.node.meta.id: e.node.hostname for e in api.ListNodes(control.ListNodesRequest()).nodes
            }
        holders = {
            one.split("/")[0]: node for each, node in owners for one in (each.address, each.address_v6)
        }
        for address in self._holders.keys() - holders.keys():
            host = self._hosts.get(self._holders[address], "")
            self._vacancies[address].append(Vacancy(time.monotonic(), math.inf, host))
        for address in holders.keys() - self._holders.keys():
            for latest in self._vacancies.get(address, [])[-1:]:
                latest.until = self._polled_at
        self._holders, self._polled_at = holders, began
        self._services.update(
            {each.meta.id: each.spec.name for each in tasks if each.service_id and each.node_id}
        )
