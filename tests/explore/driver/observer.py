"""A record of when each address was in use, and of when each task started and ended."""

import math
import os
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from tests.explore.driver.starvation import Starvation
from tests.explore.driver.swarm import Swarm
from tests.explore.model.causes import Cause, Change, Gap, Life
from tests.explore.model.handovers import Sighting
from tests.explore.model.slots import Run
from tests.explore.model.state import Placement

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.blocking import BlockingClient
from swarmnet.core.errors import SwarmnetError

_POLL_S: Final = 0.5
_SLOW_STOP_S: Final = 2.0
"""See recorder.py."""
_EXIT_S: Final = 0.3
"""A process may close its servers this long before its connection to the journal."""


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
        self._load = 0.0
        self._starvation = Starvation(swarm.lab.logs)
        self._lock = threading.Lock()
        self._lives: dict[str, Life] = {}
        """The tasks as the managers report them."""
        self._past: set[str] = set()
        """The tasks of earlier rounds that the managers still list."""
        self._exits: dict[Run, tuple[float, float]] = {}
        """The times between which each process ended."""
        self._sightings: list[Sighting] = []
        for each in (self._run, self._watch_processes):
            threading.Thread(target=each, daemon=True).start()

    def take_lives(self, before: Placement, after: Placement) -> dict[str, Life]:
        """Return the tasks since the last call, and forget those that have ended. The swarm has settled."""
        with self._lock:
            self._poll(self._swarm.api)
            lives, old = dict(self._lives), before.ids()
            self._lives = {id_: each for id_, each in lives.items() if each.gone == math.inf}
            self._past |= lives.keys() - self._lives.keys()
        runs = {each.task: each for each in self._swarm.journal.runs()}
        for id_, run in runs.items():
            if run in self._exits and id_ not in lives:  # it came and went between two polls
                lives[id_] = Life(
                    id_, run.slot.service, run.host, created=run.started - 1, wanted=run.started
                )
        for id_, life in lives.items():
            times = {"serving": max(life.serving, runs[id_].started if id_ in runs else math.inf)}
            if id_ in old:
                times = {"created": -math.inf, "serving": -math.inf}
            if runs.get(id_) in self._exits and id_ not in after.ids():
                times["retired"] = life.gone if life.gone < math.inf else -math.inf
                times["alive"], times["gone"] = self._exits.pop(runs[id_])
                times["alive"] -= life.stop_s
            gaps = tuple(self._take_gaps(runs[id_], life.stop_s)) if id_ in runs else ()
            lives[id_] = replace(life, gaps=gaps, hung=self._swarm.hung.get(id_, math.inf), **times)
        return lives

    def _take_gaps(self, last: Run, stop_s: float) -> Iterator[Gap]:
        for old, new in pairwise((*last.earlier, last)):
            if old in self._exits:
                alive, gone = self._exits.pop(old)
                yield Gap(alive - stop_s, gone, new.started)

    def take_sightings(self) -> list[Sighting]:
        """Return the users of fixed addresses at each poll since the last call."""
        with self._lock:
            sightings, self._sightings = self._sightings, []
        return sightings

    def take_load(self) -> float:
        """Return the highest load average for each CPU since the last call."""
        load, self._load = self._load, 0.0
        return load / os.cpu_count()

    def take_starved(self) -> list[Cause]:
        """Return the missed pings of workers that waited for a CPU, since the last call."""
        return [
            Cause(Change.STARVED, began, seen, seen, self._hosts.get(node, ""))
            for node, began, seen in self._starvation.take()
        ]

    def _watch_processes(self) -> None:
        alive, seen_at = set(), 0.0
        while True:
            began, now = time.monotonic(), set(self._swarm.journal.alive())
            times = seen_at - self._swarm.limit_s(_EXIT_S), time.monotonic()
            self._exits.update(dict.fromkeys(alive - now, times))
            alive, seen_at, self._load = now, began, max(self._load, os.getloadavg()[0])
            self._starvation.poll()
            time.sleep(self._swarm.limit_s(0.1))

    def _follow(self, tasks: dict[str, types.Task]) -> None:
        before, now = self._polled_at, time.monotonic()
        self._past &= tasks.keys()
        for id_ in tasks.keys() - self._lives.keys() - self._past:
            spec, host = tasks[id_].spec, self._hosts.get(tasks[id_].node_id, "")
            text = spec.SerializeToString()
            traits = {"checks_port": b"/dev/tcp/" in text, "stop_s": _SLOW_STOP_S * (b"SLOW_STOP=1" in text)}
            self._lives[id_] = Life(id_, spec.name, host, created=before, serving=math.inf, **traits)
        for id_, life in self._lives.items():
            task, news = tasks.get(id_), {}
            if task:
                given = (one for each in task.attachments for one in (each.address, each.address_v6) if one)
                news["addresses"] = life.addresses.union(each.split("/")[0] for each in given)
            if not task or task.desired_state > types.TASK_STATE_RUNNING:
                news["wanted"] = min(life.wanted, before)
            if not task or task.state > types.TASK_STATE_RUNNING:
                news |= {"alive": min(life.alive, before), "gone": min(life.gone, now)}
            elif task.state == types.TASK_STATE_RUNNING:
                news["serving"] = min(life.serving, now)
            self._lives[id_] = replace(life, **news)

    def vacancy(self, address: str, begin: float, end: float) -> Vacancy | None:
        """Return the vacancy that covers a whole period, if there is one."""
        periods = self._vacancies.get(address, ())
        return next((e for e in periods if e.since <= begin and end <= min(e.until, self._polled_at)), None)

    def poll(self) -> None:
        """Read the managers' tasks now, if a manager serves."""
        if manager := self._swarm.model.serving_manager():
            with suppress(SwarmnetError), self._lock:
                self._poll(self._clients[manager])

    def _run(self) -> None:
        while True:
            self.poll()
            time.sleep(self._swarm.limit_s(_POLL_S))

    def _poll(self, api: BlockingClient) -> None:
        began = time.monotonic()
        listed = api.ListTasks(control.ListTasksRequest()).tasks
        tasks = [each for each in listed if each.state <= types.TASK_STATE_RUNNING]
        uses = list(_uses(tasks, api.ListServices(control.ListRequest()).services))
        fixed, now = self._swarm.model.holders(), time.monotonic()
        self._sightings += (Sighting(each, user, began, now) for each, user, _ in uses if each in fixed)
        if any(each.node_id not in self._hosts for each in tasks if each.node_id):
            self._hosts |= {
                e.node.meta.id: e.node.hostname for e in api.ListNodes(control.ListNodesRequest()).nodes
            }
        holders = {address: node for address, _, node in uses}
        for address in self._holders.keys() - holders.keys():
            host = self._hosts.get(self._holders[address], "")
            self._vacancies[address].append(Vacancy(time.monotonic(), math.inf, host))
        for address in holders.keys() - self._holders.keys():
            for latest in self._vacancies.get(address, [])[-1:]:
                latest.until = self._polled_at
        self._follow(
            {
                each.meta.id: each
                for each in listed
                if each.service_id and each.node_id and each.spec.name != "ingress"
            }
        )
        self._holders, self._polled_at = holders, began


def _uses(
    tasks: Iterable[types.Task], views: Iterable[control.ServiceView]
) -> Iterator[tuple[str, str, str]]:
    """Yield each address with its user and node."""
    users = [(e.attachments, e.spec.name if e.service_id else "a container", e.node_id) for e in tasks]
    users += [(e.service.virtual_addresses, f"the virtual IP of {e.service.spec.name}", "") for e in views]
    for items, user, node in users:
        yield from ((one.split("/")[0], user, node) for e in items for one in (e.address, e.address_v6))
