"""The egress policy of a node's tasks: their tables, and the DNS answers that fill them.

Names are remembered in mode `off` too, so that a first rule covers the addresses that a task already has.
"""

import socket
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final, TypeVar

import structlog

from swarmnet.api.v1.flows_pb2 import Flow
from swarmnet.core.abilities import POLICY_NEEDS, Ability
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.datapath.desired import DesiredSandbox, sandbox_name
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.datapath.interface import Interface
from swarmnet.core.network.enforcement.open_connections import Socket
from swarmnet.core.network.rules.egress_elements import (
    REMOVE,
    TABLE_NAME,
    Counted,
    EgressPolicy,
    EgressTable,
    Link,
)
from swarmnet.core.network.rules.policy import Mode
from swarmnet.core.network.rules.resolved_names import Pair
from swarmnet.worker.network.firewall.namespace_tables import LiveTable, NamespaceTables, Ruleset
from swarmnet.worker.network.netlink import conntrack_settings
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.closing import netfilter_socket
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Message, Netlink, address_text
from swarmnet.worker.network.netlink.nft_sets import INET, NftSet
from swarmnet.worker.network.netlink.open_connections import Connection, connections_of, servers_of, track
from swarmnet.worker.network.netlink.scanner import Scanner, Urgency
from swarmnet.worker.network.policy import cut_off
from swarmnet.worker.network.policy.archive import FlowArchive
from swarmnet.worker.network.policy.connections import sockets_of
from swarmnet.worker.network.policy.egress_flows import take_flows
from swarmnet.worker.network.policy.task_names import TaskNames

log = structlog.get_logger()

T = TypeVar("T")
_KIND: Final = "egress policy"
_SAVE_DELAY_S: Final = 0.25
"""How long the new names of a task without a policy wait, so that they are saved together."""
_MAX_UNTAKEN: Final = 8192
_IN_USE_S: Final = 10.0
"""How long the addresses that a task without a policy uses are taken to be the same."""
_LOG_PERIOD_S: Final = 60.0


@dataclass(slots=True, eq=False)
class _Task:
    """A task with egress. `table` is what it should have in the kernel; None in mode `off`."""

    name: str
    names: TaskNames
    lock: threading.RLock
    """That of its sandbox. It guards all of this, except what `on_answer` uses."""
    table: EgressTable | None = None
    link_index: int = 0
    """That of the link at which the table is in force, or 0. A chain on a link is deleted with the link."""
    job: Future[None] | None = None
    """The last call of `_admit` that the DNS thread has asked for."""
    is_save_due: bool = False
    in_use: set[bytes] = field(default_factory=set)
    in_use_until: float = 0.0
    log_at: float = 0.0
    changes: int = 0
    off_at: tuple[Interface, ...] | None = None
    """The interfaces with which it was last seen in mode `off`."""
    awaited: tuple[EgressPolicy, Link] | None = None
    """Its first policy, until the scanner has made the sandbox track the open connections."""


class EgressEnforcer:
    """Declares and fills the egress tables. All but `on_answer` are called on the data path's `thread`.

    DNS answers are admitted on a thread of their own, so that none waits for a pass. The `scanner` does all
    that needs the host's connections.
    """

    def __init__(
        self,
        tables: NamespaceTables,
        directory: Path,
        archive: FlowArchive,
        thread: Executor,
        scanner: Scanner,
    ) -> None:
        self._tables, self._directory, self._archive, self._thread = tables, directory, archive, thread
        self._scanner = scanner
        self._admitting = ThreadPoolExecutor(1, thread_name_prefix="admission")
        self.finish_admissions()  # starts the thread in this namespace
        self._tasks: dict[str, _Task] = {}
        self._knows_all_tasks = False
        self._to_trim: set[_Task] = set()
        self._unfiled = deque[tuple[str, list[Flow], int]]()
        """The flows that were taken from the kernel, until the data path's thread files them."""
        self.evictions = 0
        """The number of addresses that were allowed by name, and have been evicted."""

    def resume(self) -> None:
        """Adopt the tables and names that the previous worker left."""
        for path in self._directory.glob("*"):
            try:
                task = _Task(path.name, names := TaskNames.load(path), self._tables.lock_of(path.name))
                index = self._link_index(task)
                if names.policy is not None:
                    task.table, task.link_index = EgressTable(names.policy, names.link, names.pairs()), index
                self._tasks[task.name] = task
                self._trim_later(task)
            except OSError, ValueError, TypeError, InvalidArgument:
                path.unlink(missing_ok=True)

    def release(self, wanted: Iterable[DesiredSandbox]) -> None:
        """Collect the last flows of the tasks that are not `wanted`. Call it before they are removed."""
        for name in self._tasks.keys() - {sandbox_name(each.id) for each in wanted if _is_task(each)}:
            with (task := self._tasks[name]).lock:
                self._collect(self._tasks.pop(name))
                self._tables.of(name).disown(_KIND)
                task.names.delete()
        self._file_flows()

    def enforce(self, wanted: Iterable[DesiredSandbox], built: Mapping[str, tuple[Interface, ...]]) -> None:
        """Give the tasks that are `built` their policies. The tables' owner records the failures.

        A running task gets its first policy a moment later, once it knows who opened each connection.
        """
        changed, untracked = list[_Task](), list[_Task]()
        for sandbox in filter(_is_task, wanted):
            name, policy = sandbox_name(sandbox.id), sandbox.egress_policy
            task, interfaces = self._tasks.get(name), built.get(name, ())
            if task and task.off_at is interfaces and not (task.table or task.awaited or policy):
                continue
            if not (link := _link_of(interfaces)):
                if task:
                    self._unplug(task)
                continue
            is_fresh = name not in self._tasks and not sandbox.in_use
            with (task := self._task(name)).lock:
                if policy is None:
                    self._turn_off(task, link)
                    task.off_at, task.awaited = interfaces, None
                elif is_fresh:
                    self._install(task, policy, link)
                elif self._is_in_force(task, policy, link):
                    continue
                elif task.table is None:
                    untracked += [task] if task.awaited is None else []
                    task.awaited = policy, link
                else:
                    is_adopted = task.link_index and (task.table.policy, task.table.link) == (policy, link)
                    changed += [] if is_adopted else [task]
                    self._install(task, policy, link)
        self._knows_all_tasks = True
        self._file_flows()
        if untracked:
            self._scanner.submit(Urgency.POLICY, partial(self._prepare_first_policies, untracked))
        if changed:
            self._scanner.submit(Urgency.POLICY, partial(self._review, changed))

    def on_answer(self, name: str, resolved: str, addresses: Sequence[bytes]) -> Future[None] | None:
        """Note the addresses of a DNS answer, on the DNS thread. Return what the answer must wait for."""
        if (task := self._tasks.get(name) if self._knows_all_tasks else self._task(name)) is None:
            return None
        waiting, job = task.names.add(resolved, addresses), task.job
        if task.table is not None or waiting > _MAX_UNTAKEN:
            if waiting:
                job = task.job = Future()
                self._admitting.submit(self._admit_answer, task, job)
            return None if job is None or job.done() else job
        if waiting and not task.is_save_due:
            task.is_save_due = True
            timer = threading.Timer(_SAVE_DELAY_S, _submit, (self._admitting, partial(self._admit, task)))
            timer.daemon = True
            timer.start()
        return None

    def count_changes(self) -> Counter[str]:
        """Return how often resolved addresses have entered or left each sandbox's table."""
        return Counter({each.name: each.changes for each in list(self._tasks.values())})

    def finish_admissions(self) -> None:
        self._admitting.submit(lambda: None).result()

    def collect(self) -> None:
        """Move all recorded flows from the kernel to the archive, and save all names."""
        for task in list(self._tasks.values()):
            with task.lock:
                self._admit(task)
                self._collect(task)
        self._file_flows()

    def close(self) -> None:
        """Save all flows and names. The tables stay in force."""
        self.collect()
        self._tasks, self._knows_all_tasks = {}, True
        self._admitting.shutdown()

    def _task(self, name: str) -> _Task:
        return self._tasks.get(name) or self._tasks.setdefault(
            name, _Task(name, TaskNames(self._directory / name), self._tables.lock_of(name))
        )

    def _is_current(self, task: _Task) -> bool:
        return self._tasks.get(task.name) is task

    # Tables

    def _is_in_force(self, task: _Task, policy: EgressPolicy, link: Link) -> bool:
        """Report whether a task has this policy. If it has another, repair that as the base of the change."""
        ruleset, index = self._tables.of(task.name), 0
        with suppress(OSError):
            index = self._link_index(task) if task.link_index else 0
        if not index or index != task.link_index:
            task.link_index = 0
        elif ruleset.error_of(_KIND) == "" and task.table is not None:
            if (task.table.policy, task.table.link) == (policy, link):
                return True
            ruleset.repair()
        return False

    def _link_index(self, task: _Task) -> int:
        """Return the index of a task's egress link, or 0. Raise OSError if its namespace is gone."""
        with self._tables.of(task.name).entered(), suppress(OSError):
            return socket.if_nametoindex(task.names.link.name)
        return 0

    def _unplug(self, task: _Task) -> None:
        with task.lock:
            task.awaited = None
            if task.link_index:
                self._tables.of(task.name).disown(_KIND)
                task.link_index = 0

    def _install(self, task: _Task, policy: EgressPolicy, link: Link) -> None:
        """Install a task's table with all its names, without a gap if it has one."""
        ruleset, old = self._tables.of(task.name), task.table
        self._collect(task)
        task.table = table = EgressTable(policy, link)  # from now on, DNS answers wait
        task.awaited = None
        task.names.take_new()
        table.admit(task.names.pairs())
        task.names.configure(policy, link)
        declared = LiveTable(
            _KIND, partial(_copy, task), partial(self._restore, task), partial(_cut_off, policy)
        )
        try:
            _replace(ruleset, old if task.link_index else None, table)
            with ruleset.entered():
                conntrack_settings.set_timeouts()
            task.link_index = self._link_index(task)
            is_inherited = old is not None and ruleset.error_of(_KIND) is None
            ruleset.own(declared)
            if is_inherited:  # another program may have changed its chains
                ruleset.doubt()
        except OSError as error:
            task.link_index = 0
            ruleset.fail(
                declared, OSError(f"{error.strerror or error}. {POLICY_NEEDS[Ability.EGRESS_POLICY]}")
            )

    def _restore(self, task: _Task) -> None:
        assert task.table is not None
        task.link_index = 0  # nothing of the damaged table is kept
        self._install(task, task.table.policy, task.table.link)
        self._scanner.submit(Urgency.POLICY, partial(self._review, [task]))

    def _turn_off(self, task: _Task, link: Link) -> None:
        if (table := task.table) is not None:
            ruleset = self._tables.of(task.name)
            try:
                ruleset.run(_script(REMOVE))
                with ruleset.entered():
                    cut_off.from_outside(False)
            except OSError as error:
                ruleset.fail(LiveTable(_KIND, lambda _: None, lambda: None), error)  # the next pass retries
                return
            ruleset.disown(_KIND)
            task.table, task.link_index = None, 0
            self._file_flows()
            self._archive.clear_egress([table.policy.service])
        if table is not None or task.names.link != link:
            task.names.configure(None, link)

    # Open connections

    def _prepare_first_policies(self, tasks: Sequence[_Task]) -> None:
        """Make running tasks track their open connections, on the scanner's thread."""
        try:
            self._track_connections({each: link for each in tasks if (link := _awaited_link(each))})
        finally:
            _submit(self._thread, partial(self._install_first_policies, tasks))

    def _install_first_policies(self, tasks: Sequence[_Task]) -> None:
        for task in filter(self._is_current, tasks):
            with task.lock:
                if task.awaited is not None:
                    self._install(task, *task.awaited)
        self._scanner.submit(Urgency.POLICY, partial(self._review, tasks))

    def _review(self, tasks: Sequence[_Task]) -> None:
        """List the connections that new tables find open and without a rule, on the scanner's thread."""
        links = {each: table.link for each in tasks if (table := each.table)}
        for task, connections in self._track_connections(links).items():
            with task.lock:
                if self._is_current(task) and (table := task.table) is not None and task.link_index:
                    own, now = _packed(table.link), time.time()
                    outgoing = {(e.protocol, e.server) for e in connections if e.client[0] in own}
                    found = (
                        table.open_flow(to, kind, int.from_bytes(at), now) for kind, (to, at) in outgoing
                    )
                    self._keep_flows(task, list(filter(None, found)), 0)
        _submit(self._thread, self._file_flows)

    def _track_connections(self, links: Mapping[_Task, Link]) -> dict[_Task, list[Connection]]:
        """Give tasks the host's entries of their open connections, so that each has its real client."""
        if not links:
            return {}
        of_host, found = connections_of([e for link in links.values() for e in _packed(link)]), {}
        for task, link in links.items():
            own = _packed(link)
            listed = [each for address in own for each in of_host[address]]
            if listed and (ruleset := self._tables.find(task.name)):
                found[task] = _with_socket(listed, own, sockets_of(ruleset.entered))
                # Installing the table fails too, and reports it.
                with suppress(OSError), ruleset.entered(), netfilter_socket() as netlink:
                    track(netlink, found[task])
        return found

    # Names

    def _admit_answer(self, task: _Task, done: Future[None]) -> None:
        """Admit a task's new addresses on the admission thread, and then end `done`."""
        repair = None
        try:
            repair = self._admit(task)
        finally:
            if repair is None:
                done.set_result(None)
            else:
                repair.add_done_callback(lambda _: done.set_result(None))

    def _admit(self, task: _Task) -> Future[None] | None:
        """Allow and save a task's new addresses. If its table is damaged, return the table's repair."""
        with task.lock:
            if not self._is_current(task):
                return None
            task.is_save_due, new, repair = False, task.names.take_new(), None
            if task.table is not None:
                repair = self._change_elements(task, _messages(task.table.admit(new), is_added=True))
            task.names.save()
            self._trim_later(task)
            return repair

    def _trim_later(self, task: _Task) -> None:
        if task.names.needs_trim and task not in self._to_trim:
            self._to_trim.add(task)
            self._scanner.submit(Urgency.TRAFFIC, partial(self._trim, task))

    def _trim(self, task: _Task) -> None:
        """Evict a task's oldest names, except those of open connections, on the scanner's thread."""
        try:
            if task.table is not None or time.monotonic() > task.in_use_until:
                task.in_use = servers_of(_packed(task.names.link))
                task.in_use_until = time.monotonic() + _IN_USE_S
        except OSError as error:
            log.warning("failed to list the open connections of tasks", reason=str(error))
        with task.lock:
            self._to_trim.discard(task)
            if not self._is_current(task):
                return
            self._collect(task)  # while its flows still have their names
            evicted = task.names.trim(task.table.patterns if task.table else (), task.in_use)
            if (table := task.table) is not None:
                self._change_elements(task, _messages(closed := table.forget(evicted), is_added=False))
                self._note_evictions(task, {address for each in closed.values() for address in each}, evicted)
            task.names.save()
        _submit(self._thread, self._file_flows)

    def _note_evictions(self, task: _Task, closed: set[bytes], evicted: Sequence[Pair]) -> None:
        self.evictions += len(closed)
        if closed and (now := time.monotonic()) >= task.log_at:
            task.log_at = now + _LOG_PERIOD_S
            name, address = next(each for each in evicted if each[1] in closed)
            log.warning(
                "evicted addresses that an egress rule allowed",
                service=task.names.policy and task.names.policy.service,
                addresses=len(closed),
                example=f"{name} {address_text(address)}",
            )

    def _change_elements(self, task: _Task, messages: Sequence[Message]) -> Future[None] | None:
        """Change a task's sets. If that fails, return their repair on the data path's thread."""
        if not (messages and task.link_index and (ruleset := self._tables.find(task.name))):
            return None
        try:
            ruleset.commit(messages)
        except OSError as error:
            log.warning("failed to allow a resolved address", where=task.name, reason=str(error))
            ruleset.doubt()
            return _submit(self._thread, ruleset.repair)
        finally:
            task.changes += 1
        return None

    # Flows

    def _collect(self, task: _Task) -> None:
        if task.table is not None and (ruleset := self._tables.find(task.name)):
            with suppress(OSError):  # the table is damaged, which the next repair reports
                self._keep_flows(task, *take_flows(ruleset))

    def _keep_flows(self, task: _Task, counted: Sequence[Counted], skipped: int) -> None:
        assert task.table is not None
        flows: list[Flow] = []
        if counted:
            addresses = {each.address for each in counted}
            used = [each for each in task.names.pairs() if each[1] in addresses]
            flows = task.table.flows(counted, used)
            task.names.touch(used)
        if flows or skipped:
            self._unfiled.append((task.table.policy.service_id, flows, skipped))

    def _file_flows(self) -> None:
        while self._unfiled:
            self._archive.add_egress(*self._unfiled.popleft())


def _submit(thread: Executor, work: Callable[[], T]) -> Future[T] | None:
    with suppress(RuntimeError):  # the worker is stopping
        return thread.submit(work)
    return None


def _awaited_link(task: _Task) -> Link | None:
    return awaited[1] if (awaited := task.awaited) else None


def _with_socket(
    connections: Iterable[Connection], own: Container[bytes], sockets: Iterable[Socket]
) -> list[Connection]:
    """Return a task's connections. The host also has those of closed sockets, and of former tasks."""
    ports = {(each.protocol, each.port, each.peer_port) for each in sockets}

    def has_socket(each: Connection) -> bool:
        ends = (each.client, each.server) if each.client[0] in own else (each.server, each.client)
        port, peer_port = (int.from_bytes(port) for _, port in ends)
        return not ports.isdisjoint({(each.protocol, port, peer_port), (each.protocol, port, 0)})

    return list(filter(has_socket, connections))


def _is_task(sandbox: DesiredSandbox) -> bool:
    return sandbox.foreign is None and not sandbox.is_mesh


@lru_cache(4096)
def _link_of(interfaces: tuple[Interface, ...]) -> Link | None:
    """Return a task's egress link, or None if it has none."""
    if not interfaces or interfaces[-1].network != EGRESS:
        return None
    own = _addresses(interfaces[-1:])
    return Link(f"eth{len(interfaces) - 1}", own, interfaces[-1].gateways, _addresses(interfaces))


def _addresses(interfaces: Iterable[Interface]) -> tuple[str, ...]:
    return tuple(address.partition("/")[0] for each in interfaces for address in each.addresses)


def _packed(link: Link) -> list[bytes]:
    return [ip_address(each).packed for each in link.addresses]


def _replace(ruleset: Ruleset, old: EgressTable | None, new: EgressTable) -> None:
    """Install `new` in the chains of `old`, which no packet can miss, or else from nothing."""
    if old is not None:
        with suppress(OSError):
            ruleset.run(_script((*old.clear(), *new.install())))
            return
    ruleset.run(_script((*REMOVE, *new.install())))


def _copy(task: _Task, scratch: Ruleset) -> None:
    assert task.table is not None
    with closing(Netlink(NETLINK_ROUTE)) as routing:
        routing.execute(rt.new_bridge(task.table.link.name, 1500))
    scratch.run(_script(task.table.install()))


def _cut_off(policy: EgressPolicy, is_cut: bool) -> None:
    cut_off.from_outside(is_cut and policy.mode is Mode.ENFORCE)


def _messages(elements: Mapping[str, Sequence[bytes]], *, is_added: bool) -> list[Message]:
    sets = ((NftSet(INET, TABLE_NAME, name), keys) for name, keys in elements.items())
    return [
        m
        for each, keys in sets
        for m in (each.add(dict.fromkeys(keys, b"")) if is_added else each.delete(keys))
    ]


def _script(commands: Iterable[str]) -> str:
    return "\n".join(commands) + "\n"
