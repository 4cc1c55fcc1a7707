"""The agent: the one place of a worker that makes its node what the managers assigned.

It reads the newest assignment and what gossip has heard, and writes to the data path, gossip and the
executor, always all of it, in one task: inputs that come meanwhile are taken together in the next pass.
Before the first assignment it writes nothing: after a restart, tasks and traffic are as they were.

A pass goes by one time, that of its beginning: whatever is due later is left to the next one. What fails is
in the report to the managers, and holds up nothing else.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Final, Protocol

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.dns_names import View
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.result_cache import ResultCache
from swarmnet.host.background_writer import BackgroundWriter
from swarmnet.worker.assignment import (
    desired,
    is_wanted,
    key_report,
    keys_of,
    obstacle,
    own_endpoints,
    peers_of,
    running_tasks,
    status_of,
)
from swarmnet.worker.network import remote_endpoints
from swarmnet.worker.network.datapath.report import NetworkReport, Report
from swarmnet.worker.network.dns.naming import views, zone_of, zones_of
from swarmnet.worker.network.keys.epoch_pair_keys import EpochPairKeys
from swarmnet.worker.network.keys.retired_epochs import RetiredEpochs
from swarmnet.worker.orchestrator.process.executor import TaskSpec, has_ended, task_spec
from swarmnet.worker.session import notices

log = structlog.get_logger()

RECONCILE_PERIOD_S: Final = 30.0
"""How often the kernel is listed and mended, should anybody else have changed it."""
_FIRST_RETRY_S: Final = 0.2
_LONGEST_RETRY_S: Final = 10.0
_SHORTEST_WAIT_S: Final = 0.001
FAREWELL_S: Final = 0.25
"""Others hear that long before a task is stopped that it takes no new connections; gossip needs a tenth."""
LONG_FAREWELL_S: Final = 5.0
"""The time if the task's successor runs already: nobody waits for its end, and a busy host may hear late."""


class Kernel(Protocol):
    """What the agent needs of the data path."""

    @property
    def ledger_number(self) -> int: ...
    async def apply(self, desired: Desired) -> Report: ...
    async def reconcile(self) -> Report: ...
    async def handle_rollback(self, number: int) -> bool: ...
    def sandbox_namespace(self, task_id: str) -> Path: ...


class Rumours(Protocol):
    """What the agent needs of gossip."""

    def set_endpoint_key(self, *public: bytes) -> None: ...
    def set_pair_keys(self, voucher: bytes, others: Mapping[str, bytes]) -> None: ...
    def set_epochs(self, epochs: Epochs) -> None: ...
    def forget(self, scope: str) -> None: ...
    def set_peers(self, network_id: str, peers: frozenset[str]) -> None: ...
    def join(self, seeds: Sequence[tuple[str, str]]) -> None: ...
    def publish(self, network_id: str, endpoints: Sequence[tuple[Endpoint, bytes]]) -> None: ...
    def leave_network(self, network_id: str) -> None: ...
    def restart(self) -> None: ...
    def endpoints(self, network_id: str) -> tuple[Endpoint, ...]: ...
    def members(self) -> tuple[Rumor, ...]: ...
    def installed(self, scope: str) -> tuple[tuple[int, ...], int]: ...


class Tasks(Protocol):
    """What the agent needs of the executor."""

    def statuses(self) -> Mapping[str, dispatcher.TaskStatus]: ...
    def is_alive(self, task_id: str) -> bool: ...
    def start(self, spec: TaskSpec) -> None: ...
    def stop(self, task_id: str) -> None: ...
    def forget(self, task_id: str) -> None: ...


Tell = Callable[[Mapping[str, dispatcher.TaskStatus], dispatcher.KeyReport], None]
Name = Callable[[Mapping[str, View]], Awaitable[None]]
Notice = Callable[[Iterable[dispatcher.NodeNotice]], None]


async def _nobody_asks(views: Mapping[str, View]) -> None:
    del views


class Agent:
    """`address` is the data-path address, `encap`: its ESP goes in UDP; `pair_key` is this node's; `report`
    takes the whole of what to tell the managers, `notice` what operators should know of, `name` what each
    task can look up; `dropped` is called when the keys of a network are; `memory` is a file for the endpoints
    of other nodes, which goes with the host as its kernel's state does; `retired` is the file of
    RetiredEpochs, `epoch_pair_keys` the folder of EpochPairKeys."""

    def __init__(
        self,
        address: str,
        kernel: Kernel,
        gossip: Rumours,
        tasks: Tasks,
        report: Tell,
        *,
        memory: Path,
        retired: Path | None = None,
        encap: bool = False,
        pair_key: PairKey | None = None,
        epoch_pair_keys: Path | None = None,
        notice: Notice = lambda _: None,
        name: Name = _nobody_asks,
        dropped: Callable[[], None] = lambda: None,
    ) -> None:
        self._address, self._encap, self._pair_key = address, encap, pair_key
        self._kernel = kernel
        self._gossip = gossip
        self._tasks = tasks
        self._report = report
        self._notice = notice
        self._name = name
        self._dropped = dropped
        self._assignment: dispatcher.Assignment | None = None
        self._moved: tuple[str, Rumours] | None = None
        self._wake = asyncio.Event()
        self._keys: dict[str, Epochs] = {}
        self._retired = RetiredEpochs(retired)
        self._epoch_pair_keys = EpochPairKeys(epoch_pair_keys, pair_key)
        self._joined: dict[str, tuple[frozenset[str], list[tuple[Endpoint, bytes]]]] = {}
        self._seeds: list[tuple[str, str]] = []
        self._vouched: tuple[bytes, dict[str, bytes]] = b"", {}
        """What gossip has heard of pair keys: peers may have told it of newer ones since."""
        self._connected: frozenset[str] = frozenset()
        self._remote_endpoints = remote_endpoints.load(memory)
        self._memory = BackgroundWriter[tuple[Endpoint, ...]](
            lambda endpoints: remote_endpoints.save(memory, endpoints), self._remote_endpoints.everything()
        )
        self._zones = ResultCache(zone_of)
        self._farewells: dict[str, float] = {}
        """When the tasks that are to end may be stopped."""
        self._blobs: frozenset[str] = frozenset()
        self._programmed: Mapping[str, NetworkReport] = {}
        """What the kernel had of each network in the last report, by network id."""
        self._told = dict[str, dispatcher.TaskStatus](), dispatcher.KeyReport()
        """What the last pass reported."""
        self._senseless: Mapping[str, str] = {}
        """Scopes whose keys make no sense, and why."""
        self._now = 0.0
        """When the last pass began: what was due by then it has seen to."""
        self._warned = set[str]()
        """Networks of whose subnets operators were warned."""
        self._retry_s = 0.0
        self._mend_at = 0.0
        self._disturbed = False
        self.last_error = ""
        """What is not as it was assigned."""

    def assign(self, assignment: dispatcher.Assignment) -> None:
        """Complete assignments: only the newest counts."""
        self._assignment = assignment
        self._wake.set()

    def move(self, address: str, gossip: Rumours) -> None:
        """This host has another data-path address; `gossip` tells the others of it, and knows nothing yet."""
        self._moved = address, gossip
        self._wake.set()

    def wake(self) -> None:
        """Something changed that a pass should look at."""
        self._wake.set()

    async def replace_keys(self) -> None:
        """This host goes on from an earlier moment: nothing that its kernel has sends a number twice. OSError
        when the kernel or the disk refuses."""
        await self._kernel.handle_rollback(self._kernel.ledger_number + 1)
        self._wake.set()

    def mend(self) -> None:
        """Somebody has changed what the kernel had: the next pass, which is at once, looks at all of it."""
        self._disturbed = True
        self._wake.set()

    async def run(self) -> None:
        """Carries out the newest assignment, and mends the kernel now and then. Never returns."""
        while True:
            await self._woken()
            if self._assignment is None:
                continue
            try:
                trouble = await self._pass(self._assignment)
            except Exception as error:  # of what is around the data path: tasks and traffic go on
                trouble = _words_of(error)
                if trouble != self.last_error:
                    log.exception("assignment not carried out")
                self._tell_managers(self._assignment, self._failed(self._assignment, trouble))
            self.last_error = trouble
            self._retry_s = min(self._retry_s * 2 or _FIRST_RETRY_S, _LONGEST_RETRY_S) if trouble else 0

    async def close(self) -> None:
        """Waits for what is being written; called after `run` was cancelled."""
        await self._memory.close()

    async def _woken(self) -> None:
        """Wait for news, or until something is due: another try, a mending, the end of an endpoint or task.

        What became due while the last pass ran is due now.
        """
        now = asyncio.get_running_loop().time()
        times = (self._mend_at, self._remote_endpoints.next_end(self._now), *self._farewells.values())
        due = [at for at in times if at is not None and at > self._now]
        wake_at = min([now + (self._retry_s or RECONCILE_PERIOD_S), *due])
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(max(wake_at, now + _SHORTEST_WAIT_S)):
                await self._wake.wait()
        self._wake.clear()

    async def _pass(self, assignment: dispatcher.Assignment) -> str:
        """What is not as it should be; empty if all is."""
        self._now = asyncio.get_running_loop().time()
        if self._moved is not None:
            (self._address, self._gossip), self._moved = self._moved, None
            self._keys, self._joined, self._seeds, self._vouched = {}, {}, [], (b"", {})
        if assignment.put_back and await self._kernel.handle_rollback(assignment.put_back):
            log.warning("this host was put back to an earlier moment: its keys are replaced")
            self._gossip.restart()
        await self._tell_keys(assignment)
        self._take_blobs(assignment)
        running = self._forget_unassigned(assignment)
        alive = frozenset(each for each in running if self._tasks.is_alive(each))
        self._tell_networks(assignment, alive | running & self._connected)
        self._tell_begun()
        heard = self._believed(assignment)
        zones = zones_of(assignment, self._known, self._zones)
        targets = {network_id: zone.targets for network_id, zone in zones.items()}
        wish = desired(
            assignment,
            self._keys,
            (self._address, self._encap),
            running,
            heard,
            targets=targets,
            pair_key=self._pair_key,
        )
        report, failure = await self._program(wish, assignment)
        self._connected = running - report.tasks.keys()
        await self._name(views(assignment, alive | self._connected, zones))
        self._run_tasks(assignment, report)
        self._tell_networks(assignment, self._connected)
        self._tell_managers(assignment, report)
        self._memory.keep(self._remote_endpoints.everything())
        return failure or self._retired.error or next(filter(None, _troubles(report, self._senseless)), "")

    async def _program(self, wish: Desired, assignment: dispatcher.Assignment) -> tuple[Report, str]:
        """The kernel's difference; now and then, all of it. And why it could not be programmed, if so."""
        try:
            report = await self._kernel.apply(wish)
            self._warn_of_subnets(assignment, report.shadowed)
            if self._disturbed:
                self._disturbed, self._mend_at = False, self._now  # also when it was during the first pass
            if self._now >= self._mend_at:
                if self._mend_at:
                    report = await self._kernel.reconcile()
                    self._notice(notices.of_repairs(report.repairs))
                self._mend_at = asyncio.get_running_loop().time() + RECONCILE_PERIOD_S
        except (SwarmnetError, OSError) as error:
            reason = _words_of(error)
            if reason != self.last_error:
                log.warning("data path not programmed", error=reason)
            return self._failed(assignment, reason), reason
        self._programmed = report.networks
        senseless = self._senseless.keys() & report.networks.keys()
        errors = {id_: replace(report.networks[id_], error=self._senseless[id_]) for id_ in senseless}
        return replace(report, networks=report.networks | errors), ""

    def _warn_of_subnets(self, assignment: dispatcher.Assignment, shadowed: Mapping[str, str]) -> None:
        """Once for each network, also if it leaves this node and comes back."""
        for notice in notices.of_subnets((each.network for each in assignment.networks), shadowed):
            if notice.network_id not in self._warned:
                self._warned.add(notice.network_id)
                log.warning("subnet of a network in use by this host", reason=notice.reason)
                self._notice([notice])

    def _failed(self, assignment: dispatcher.Assignment, reason: str) -> Report:
        """The report when nobody knows what the kernel has now. What it had acknowledges nothing new, and
        what runs is as connected as it was."""
        networks = (each.network.meta.id for each in assignment.networks)
        tasks = (each.task.meta.id for each in assignment.tasks)
        nothing = NetworkReport()
        return Report(
            {id_: replace(self._programmed.get(id_, nothing), error=reason) for id_ in networks},
            {id_: reason for id_ in tasks if not self._tasks.is_alive(id_)},
        )

    async def _tell_keys(self, assignment: dispatcher.Assignment) -> None:
        """Gossip first: a peer that has the next epoch already can be heard at once."""
        offered, self._senseless = keys_of(assignment)
        keys = await self._retired.admit(assignment.node_id, offered, self._keys)
        keys |= {scope: self._keys[scope] for scope in self._senseless.keys() & self._keys.keys()}
        keys = self._epoch_pair_keys.assign(assignment, keys, self._tasks.is_alive)
        more = assignment.more_endpoint_public_keys
        self._gossip.set_endpoint_key(assignment.endpoint_public_key, *more)
        vouched = assignment.voucher, {each.node_id: each.pair_key for each in assignment.gossip_peers}
        if vouched != self._vouched:
            self._vouched = vouched
            self._gossip.set_pair_keys(*vouched)
        for scope in self._keys.keys() - keys.keys():
            if scope in self._joined:
                del self._joined[scope]
                self._gossip.leave_network(scope)
            self._gossip.forget(scope)
            self._dropped()
        for scope, epochs in keys.items():
            if self._keys.get(scope) != epochs:
                self._gossip.set_epochs(epochs)
        self._keys = keys
        seeds = [(each.node_id, each.address) for each in assignment.gossip_peers]
        if seeds != self._seeds:
            self._seeds = seeds
            self._gossip.join(seeds)

    def _take_blobs(self, assignment: dispatcher.Assignment) -> None:
        """Secrets that are here no more leave the memory, as keys do."""
        blobs = frozenset(each.id for each in assignment.blobs)
        if self._blobs - blobs:
            self._dropped()
        self._blobs = blobs

    def _believed(self, assignment: dispatcher.Assignment) -> Callable[[str], tuple[Endpoint, ...]]:
        """What the data path is to go by, rather than only what gossip tells at this moment."""
        speaking = frozenset(each.node_id for each in self._gossip.members() if each.state is not State.DEAD)
        believed = {
            network_id: self._remote_endpoints.update(
                network_id, self._gossip.endpoints(network_id), peers_of(assigned), speaking, self._now
            )
            for assigned in assignment.networks
            for network_id in (assigned.network.meta.id,)
        }
        self._remote_endpoints.keep_only(believed)
        self._zones.keep_only(believed)
        return believed.__getitem__

    def _known(self, network_id: str) -> tuple[tuple[Endpoint, ...], tuple[Endpoint, ...]]:
        """The endpoints that are there for sure, on all nodes, and those that may be."""
        published = [endpoint for endpoint, _ in self._joined[network_id][1]]
        doubtful = self._remote_endpoints.doubtful(network_id, self._now)
        return (*published, *self._gossip.endpoints(network_id)), doubtful

    def _forget_unassigned(self, assignment: dispatcher.Assignment) -> frozenset[str]:
        """End what the managers no longer know of. Returns the tasks that run, or are to."""
        assigned = {each.task.meta.id: each.task for each in assignment.tasks}
        remembered = frozenset(assignment.ended_tasks)
        for task_id in self._tasks.statuses().keys() - assigned.keys():
            if task_id in remembered:  # as long as the managers know of it, its log can be asked for
                self._tasks.stop(task_id)
            else:
                self._tasks.forget(task_id)
        known = self._tasks.statuses()
        self._farewells = {id_: at for id_, at in self._farewells.items() if id_ in known}
        return frozenset(
            task_id
            for task_id, task in assigned.items()
            if self._tasks.is_alive(task_id) or (is_wanted(task) and task_id not in known)
        )

    def _run_tasks(self, assignment: dispatcher.Assignment, report: Report) -> None:
        """Start and stop what is to be."""
        blobs = {each.id: each.data for each in assignment.blobs}
        for assigned in assignment.tasks:
            task_id = assigned.task.meta.id
            known = self._tasks.statuses().get(task_id)
            if is_wanted(assigned.task) and known is None and self._may_start(assigned.task, report):
                namespace = self._kernel.sandbox_namespace(task_id)
                self._tasks.start(task_spec(assigned.task, assigned.service_name, namespace, blobs))
            elif not is_wanted(assigned.task) and known is not None and not has_ended(known):
                self._see_off(assigned.task, known)

    def _may_start(self, task: types.Task, report: Report) -> bool:
        """Report whether the task is connected, and peers can derive the keys of its networks."""
        unpublished = self._epoch_pair_keys.unpublished
        return not obstacle(task, report) and all(a.network_id not in unpublished for a in task.attachments)

    def _see_off(self, task: types.Task, status: dispatcher.TaskStatus) -> None:
        """Stop a task, once those that would connect to it know better."""
        said_at = asyncio.get_running_loop().time()
        farewell_s = LONG_FAREWELL_S if task.superseded else FAREWELL_S
        ends_at = self._farewells.setdefault(status.task_id, said_at + farewell_s)
        if self._now >= ends_at or status.state != types.TASK_STATE_RUNNING:
            self._tasks.stop(status.task_id)

    def _tell_managers(self, assignment: dispatcher.Assignment, report: Report) -> None:
        """How far every assigned task is, and what this node really has of the keys."""
        known = self._tasks.statuses()
        statuses = {
            task_id: status_of(assigned.task, known.get(task_id), report)
            for assigned in assignment.tasks
            for task_id in (assigned.task.meta.id,)
        }
        encrypted = {each.network.meta.id for each in assignment.networks if each.network.encrypted}
        held = self._gossip.installed
        keys = key_report(
            self._keys, encrypted, report.networks, held, self._senseless, retired=self._retired.refused
        )
        self._epoch_pair_keys.add_to(keys)
        self._told = statuses, keys
        self._report(statuses, keys)

    def _tell_begun(self) -> None:
        """Tell at once which tasks run since the last report. Their own part of the data path stood before
        they started; what the pass does now leads the others to them, and takes longer the more there are."""
        statuses, keys = self._told
        running = types.TASK_STATE_RUNNING
        known = {id_: each for id_, each in self._tasks.statuses().items() if each.state == running}
        begun = {id_: known[id_] for id_ in statuses.keys() & known.keys() if statuses[id_].state != running}
        if begun:
            self._report(statuses | begun, deepcopy(keys))

    def _tell_networks(self, assignment: dispatcher.Assignment, connected: frozenset[str]) -> None:
        """Who else is on each network, and our own endpoints there."""
        assigned = {each.network.meta.id: each for each in assignment.networks}
        running = running_tasks(self._tasks.statuses())
        for network_id in self._joined.keys() - assigned.keys():
            del self._joined[network_id]
            self._gossip.leave_network(network_id)
        for network_id, each in assigned.items():
            peers = peers_of(each)
            endpoints = own_endpoints(assignment, network_id, connected, running)
            if self._joined.get(network_id) != (peers, endpoints):
                self._joined[network_id] = (peers, endpoints)
                self._gossip.set_peers(network_id, peers)
                self._gossip.publish(network_id, endpoints)


def _words_of(error: Exception) -> str:
    """The kernel's or ours, on one line. What nobody expected may have anything in it."""
    if isinstance(error, SwarmnetError | OSError):
        return " ".join(str(error).splitlines())
    return f"swarmnet-worker failed on its assignment ({type(error).__name__}): its log says why"


def _troubles(report: Report, senseless: Mapping[str, str]) -> Iterator[str]:
    """What is not as it was assigned, in words."""
    yield from senseless.values()
    yield from (each.error for each in report.networks.values())
    yield from (*report.tasks.values(), *report.unpublished.values())
