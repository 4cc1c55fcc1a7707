"""The egress policy of a node's tasks: their tables, and the DNS answers that fill them.

Names are remembered in mode `off` too, so that a first rule covers the addresses that a task already has.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Executor, Future
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final, TypeAlias

import structlog

from swarmnet.api.v1.flows_pb2 import Flow
from swarmnet.core.abilities import POLICY_NEEDS, Ability
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.datapath.desired import DesiredSandbox, sandbox_name
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.datapath.interface import Interface
from swarmnet.core.network.enforcement.egress import (
    REMOVE,
    TABLE_NAME,
    Counted,
    EgressPolicy,
    EgressTable,
    Link,
)
from swarmnet.core.network.enforcement.resolved_names import Pair
from swarmnet.core.network.policy import Mode
from swarmnet.worker.network.firewall.namespace_tables import LiveTable, NamespaceTables, Ruleset
from swarmnet.worker.network.netlink import conntrack_settings
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Message, Netlink, address_text
from swarmnet.worker.network.netlink.nft_sets import INET, NftSet
from swarmnet.worker.network.netlink.open_connections import Connection, HostConnections, track
from swarmnet.worker.network.policy import cut_off
from swarmnet.worker.network.policy.archive import FlowArchive
from swarmnet.worker.network.policy.connections import sockets_of
from swarmnet.worker.network.policy.egress_flows import take_flows
from swarmnet.worker.network.policy.task_names import TaskNames

log = structlog.get_logger()

_KIND: Final = "egress policy"
_SAVE_DELAY_S: Final = 0.25
"""How long the new names of a task without a policy wait, so that they are saved together."""
_MAX_UNTAKEN: Final = 8192
_IN_USE_S: Final = 10.0
"""How long the addresses that a task without a policy uses are taken to be the same."""
_LOG_PERIOD_S: Final = 60.0


@dataclass(slots=True)
class _Task:
    """A task with egress. `table` is what it should have in the kernel; None in mode `off`."""

    name: str
    names: TaskNames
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


_Change: TypeAlias = tuple[_Task, EgressPolicy, Link]


class EgressEnforcer:
    """Declares and fills the egress tables. All but `on_answer` run on the data path's `thread`."""

    def __init__(
        self, tables: NamespaceTables, directory: Path, archive: FlowArchive, thread: Executor
    ) -> None:
        self._tables, self._directory, self._archive, self._thread = tables, directory, archive, thread
        self._tasks: dict[str, _Task] = {}
        self._knows_all_tasks = False
        self.evictions = 0
        """The number of addresses that were allowed by name, and have been evicted."""

    def resume(self) -> None:
        """Adopt the tables and names that the previous worker left."""
        for path in self._directory.glob("*"):
            try:
                task = _Task(path.name, names := TaskNames.load(path))
                index = self._link_index(task)
                if names.policy is not None:
                    task.table, task.link_index = EgressTable(names.policy, names.link, names.pairs()), index
                self._tasks[task.name] = task
                self._trim(task)
            except (OSError, ValueError, TypeError, InvalidArgument):
                path.unlink(missing_ok=True)

    def release(self, wanted: Iterable[DesiredSandbox]) -> None:
        """Collect the last flows of the tasks that are not `wanted`. Call it before they are removed."""
        for name in self._tasks.keys() - {sandbox_name(each.id) for each in wanted if _is_task(each)}:
            self._collect(task := self._tasks.pop(name))
            self._tables.of(name).disown(_KIND)
            task.names.delete()

    def enforce(self, wanted: Iterable[DesiredSandbox], built: Mapping[str, tuple[Interface, ...]]) -> None:
        """Give the tasks that are `built` their policies. The tables' owner records the failures."""
        running, fresh = list[_Change](), list[_Change]()
        for sandbox in filter(_is_task, wanted):
            name = sandbox_name(sandbox.id)
            task, interfaces = self._tasks.get(name), built.get(name, ())
            if task and task.off_at is interfaces and task.table is None and sandbox.egress_policy is None:
                continue
            if not (link := _link_of(interfaces)):
                if task and task.link_index:
                    self._tables.of(name).disown(_KIND)
                    task.link_index = 0
                continue
            is_fresh = name not in self._tasks and not sandbox.in_use
            task = self._task(name)
            if sandbox.egress_policy is None:
                self._turn_off(task, link)
                task.off_at = interfaces
            elif not self._is_in_force(task, sandbox.egress_policy, link):
                (fresh if is_fresh else running).append((task, sandbox.egress_policy, link))
        self._knows_all_tasks = True
        for each in fresh:
            self._install(*each)
        if running:
            self._install_beside_connections(running)

    def on_answer(self, name: str, resolved: str, addresses: Sequence[bytes]) -> Future[None] | None:
        """Note the addresses of a DNS answer, on the DNS thread. Return what the answer must wait for."""
        if (task := self._tasks.get(name) if self._knows_all_tasks else self._task(name)) is None:
            return None
        waiting, job = task.names.add(resolved, addresses), task.job
        if task.table is not None or waiting > _MAX_UNTAKEN:
            if waiting:
                job = task.job = self._thread.submit(self._admit, task)
            return None if job is None or job.done() else job
        if waiting and not task.is_save_due:
            task.is_save_due = True
            timer = threading.Timer(_SAVE_DELAY_S, self._later, (self._admit, task))
            timer.daemon = True
            timer.start()
        return None

    def count_changes(self, name: str) -> int:
        """Return how often resolved addresses have entered or left a sandbox's table."""
        return self._tasks[name].changes if name in self._tasks else 0

    def collect(self) -> None:
        """Move all recorded flows from the kernel to the archive, and save all names."""
        for task in list(self._tasks.values()):
            self._admit(task)
            self._trim(task)
            self._collect(task)

    def close(self) -> None:
        """Save all flows and names. The tables stay in force."""
        self.collect()
        self._tasks, self._knows_all_tasks = {}, True

    def _task(self, name: str) -> _Task:
        return self._tasks.get(name) or self._tasks.setdefault(
            name, _Task(name, TaskNames(self._directory / name))
        )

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

    def _install_beside_connections(self, changes: Sequence[_Change]) -> None:
        """Install policies in running tasks, so that they judge each open connection by its real client."""
        untracked = {task.name: link for task, _, link in changes if not task.link_index}
        if untracked and (host := _host_connections()):
            for name, link in untracked.items():
                self._track(name, self._open_connections(name, link, host))
        for each in changes:
            self._install(*each)
        if host := _host_connections():  # again, for those that were opened in the meantime
            for task, _, link in changes:
                found = self._open_connections(task.name, link, host)
                if task.name in untracked:
                    self._track(task.name, found)
                self._list_without_rule(task, found)

    def _open_connections(self, name: str, link: Link, host: HostConnections) -> list[Connection]:
        """Return a task's connections. The host also has those of closed sockets, and of former tasks."""
        own = _packed(link)
        if not (found := list(host.of(own))):
            return []
        sockets = {(e.protocol, e.port, e.peer_port) for e in sockets_of(self._tables.of(name).entered)}

        def has_socket(each: Connection) -> bool:
            ends = (each.client, each.server) if each.client[0] in own else (each.server, each.client)
            port, peer_port = (int.from_bytes(port) for _, port in ends)
            return not sockets.isdisjoint({(each.protocol, port, peer_port), (each.protocol, port, 0)})

        return list(filter(has_socket, found))

    def _track(self, name: str, connections: Sequence[Connection]) -> None:
        if connections:
            with suppress(OSError):  # installing the table fails too, and reports it
                track(self._tables.of(name).netlink, connections)

    def _list_without_rule(self, task: _Task, connections: Iterable[Connection]) -> None:
        if (table := task.table) is not None and task.link_index:
            own, now = _packed(table.link), time.time()
            outgoing = {(e.server[0], e.protocol, e.server[1]) for e in connections if e.client[0] in own}
            found = (
                table.open_flow(to, protocol, int.from_bytes(port), now) for to, protocol, port in outgoing
            )
            self._archive_flows(task, list(filter(None, found)), 0)

    def _install(self, task: _Task, policy: EgressPolicy, link: Link) -> None:
        """Install a task's table with all its names, without a gap if it has one."""
        ruleset, old = self._tables.of(task.name), task.table
        self._collect(task)
        task.table = table = EgressTable(policy, link)  # from now on, DNS answers wait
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
        self._install_beside_connections([(task, task.table.policy, task.table.link)])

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
            self._archive.clear_egress([table.policy.service])
        if table is not None or task.names.link != link:
            task.names.configure(None, link)

    # Names

    def _admit(self, task: _Task) -> None:
        """Allow and save a task's new addresses, and have old ones evicted once the answers are sent."""
        if self._tasks.get(task.name) is not task:
            return
        task.is_save_due = False
        new = task.names.take_new()
        if task.table is not None:
            self._change_elements(task, _messages(task.table.admit(new), is_added=True))
        if task.names.needs_trim:
            self._later(self._trim, task)
        else:
            task.names.save()

    def _later(self, work: Callable[[_Task], None], task: _Task) -> None:
        with suppress(RuntimeError):  # the worker is stopping
            self._thread.submit(work, task)

    def _trim(self, task: _Task) -> None:
        if self._tasks.get(task.name) is not task or not task.names.needs_trim:
            return
        self._collect(task)  # while its flows still have their names
        if (table := task.table) is not None or time.monotonic() > task.in_use_until:
            connections = _host_connections()
            task.in_use = connections.servers_of(_packed(task.names.link)) if connections else task.in_use
            task.in_use_until = time.monotonic() + _IN_USE_S
        evicted = task.names.trim(table.patterns if table else (), task.in_use)
        if table is not None:
            self._change_elements(task, _messages(closed := table.forget(evicted), is_added=False))
            self._note_evictions(task, {address for each in closed.values() for address in each}, evicted)
        task.names.save()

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

    def _change_elements(self, task: _Task, messages: Sequence[Message]) -> None:
        if not task.link_index:
            return
        task.changes += bool(messages)
        try:
            self._tables.of(task.name).commit(messages)
        except OSError as error:
            log.warning("failed to allow a resolved address", where=task.name, reason=str(error))
            self._tables.of(task.name).doubt()
            self._tables.of(task.name).repair()

    # Flows

    def _collect(self, task: _Task) -> None:
        if task.table is not None:
            with suppress(OSError):  # the table is damaged, which the next repair reports
                self._archive_flows(task, *take_flows(self._tables.of(task.name)))

    def _archive_flows(self, task: _Task, counted: Sequence[Counted], skipped: int) -> None:
        assert task.table is not None
        flows: list[Flow] = []
        if counted:
            addresses = {each.address for each in counted}
            used = [each for each in task.names.pairs() if each[1] in addresses]
            flows = task.table.flows(counted, used)
            task.names.touch(used)
        if flows or skipped:
            self._archive.add_egress(task.table.policy.service_id, flows, skipped)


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


def _host_connections() -> HostConnections | None:
    try:
        return HostConnections()
    except OSError as error:
        log.warning("failed to list the open connections of tasks", reason=str(error))
        return None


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
