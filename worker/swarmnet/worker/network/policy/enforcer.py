"""The policy tables in the namespaces of a node's networks. They are written on the data path's thread."""

import errno
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import structlog

from swarmnet.core.abilities import POLICY_NEEDS, Ability
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork, network_name
from swarmnet.core.network.datapath.layout import Layout
from swarmnet.core.network.enforcement import ruleset
from swarmnet.core.network.enforcement.open_connections import Review, Reviewer, Socket
from swarmnet.core.network.enforcement.table import PolicyTable
from swarmnet.core.network.rules.policy import Mode
from swarmnet.worker.network.firewall.namespace_tables import LiveTable, NamespaceTables, Ruleset
from swarmnet.worker.network.netlink.scanner import Scanner, Urgency
from swarmnet.worker.network.overlay.namespaces import Namespaces
from swarmnet.worker.network.policy import connections, cut_off, flows
from swarmnet.worker.network.policy.archive import EGRESS_SCOPE, FlowArchive

log = structlog.get_logger()

_KIND: Final = "network policy"
_NO_TABLE: Final = (errno.ENOENT, errno.EPROTONOSUPPORT, errno.EINVAL, errno.EAFNOSUPPORT, errno.EOPNOTSUPP)
"""The errors for a missing table, and for a kernel without nftables."""
_INHERITED: Final = ""
"""Stands for a sandbox, and holds the severed connections of a replaced table until the first scan."""


@dataclass(slots=True)
class _Installed:
    """A network's table."""

    table: PolicyTable
    skipped: int = 0
    names: dict[int, str] = field(default_factory=dict)
    """The identities since flows were last collected. A job can come and go in that time."""


@dataclass(frozen=True, slots=True, eq=False)
class _Suspects:
    """The sandboxes, with their MACs, whose open connections a change of a network's table may concern."""

    network_id: str
    installed: _Installed
    macs: Mapping[str, str]
    lists_flows: bool
    are_all: bool


class Enforcer:
    """Declares and changes the policy tables. A network without a policy has none."""

    def __init__(
        self,
        namespaces: Namespaces,
        tables: NamespaceTables,
        archive: FlowArchive,
        thread: Executor,
        scanner: Scanner,
    ) -> None:
        self._thread, self._scanner = thread, scanner
        self._tables, self._archive = tables, archive
        self._state: tuple[Desired, Layout, Layout] | None = None
        """The arguments of the last `update`."""
        self._namespaces = namespaces
        self._installed: dict[str, _Installed] = {}
        self._enforced: set[str] = set()
        """The networks that should have a table, whether or not it could be installed."""
        self._without_table: set[str] = set()
        self._failures: dict[str, str] = {}
        self._unscanned: list[_Suspects] = []

    def update(self, desired: Desired, wanted: Layout, actual: Layout) -> dict[str, str]:
        """Enforce each network's policy for the endpoints that `actual` has. Return errors by namespace name.

        A new network gets its table before its bridge.
        """
        ids, self._failures = {each.id for each in desired.networks}, {}
        self._without_table &= ids
        is_first, self._state = self._state is None, (desired, wanted, actual)
        if is_first:
            for id_ in self._archive.scopes() - ids - {EGRESS_SCOPE}:
                self._collect_leftover(id_)
        for id_ in (self._installed.keys() | self._enforced) - ids:
            self._forget(id_, is_final=True)
        self._enforced = {each.id for each in desired.networks if each.policy is not None}
        for network in desired.networks:
            if network.policy is not None:
                self._without_table.discard(network.id)
                if self._ruleset(network.id).error_of(_KIND) == "":
                    self._ruleset(network.id).repair()  # a change builds on the table's contents
                self._try_to_enforce(network.id)
            elif network.id not in self._without_table:
                try:
                    self._remove(network.id)
                except OSError as error:
                    self._failures[network_name(network.id)] = f"{_KIND}: {error.strerror or error}"
        return self._failures

    def collect_flows(self) -> None:
        """Copy all flows to the archive, make room for more, and forget severed connections that ended."""
        self._archive.maintain(self._installed)
        for id_, each in list(self._installed.items()):
            self._collect(id_)
            with suppress(OSError):  # a flow expired meanwhile; the next call tries again
                skipped = flows.read_counters(self._ruleset(id_).netlink).get(ruleset.SKIPPED, 0)
                if skipped != each.skipped:
                    flows.make_room(self._ruleset(id_))
                    each.skipped = skipped
                    self._collect(id_)  # an evicted flow counts from zero again
            self._try_to_enforce(id_, is_periodic=True)

    def refresh_flows(self, network_id: str) -> None:
        """Copy a network's flows to the archive. Raise FailedPrecondition if its table is not installed."""
        if failure := self._failures.get(network_name(network_id)):
            raise FailedPrecondition(failure, hint=POLICY_NEEDS[Ability.NETWORK_POLICY])
        if network_id in self._installed:
            self._collect(network_id)

    def counters(self) -> dict[str, dict[str, int]]:
        """Return the packet counters of each table, by network ID."""
        return {id_: flows.read_counters(self._ruleset(id_).netlink) for id_ in self._installed}

    def close(self) -> None:
        """Collect the last flows. The tables stay in force."""
        self._state = None
        for id_ in self._installed.keys() | self._enforced:
            self._forget(id_)

    def _ruleset(self, network_id: str) -> Ruleset:
        return self._tables.of(network_name(network_id))

    def _try_to_enforce(self, network_id: str, *, is_periodic: bool = False) -> None:
        """Bring a network's table up to date with the last `update`, or record why that fails."""
        assert self._state is not None
        network = next(each for each in self._state[0].networks if each.id == network_id)
        try:
            self._enforce(network, is_periodic=is_periodic)
        except OSError as error:
            self._forget(network_id)
            self._ruleset(network_id).fail(self._declaration(network), error)
            self._failures[network_name(network_id)] = f"{_KIND}: {error.strerror or error}"
        except BaseException:
            self._forget(network_id)  # the table's contents are unknown
            raise
        while self._unscanned:
            suspects = self._unscanned.pop()
            self._scanner.submit(Urgency.POLICY, partial(self._scan, suspects, iter(suspects.macs), {}))

    def _declaration(self, network: DesiredNetwork) -> LiveTable:
        def copy(scratch: Ruleset) -> None:
            scratch.run(_script(self._installed[id_].table.copy_commands()))

        def restore() -> None:
            self._forget(id_)
            self._try_to_enforce(id_)

        id_, is_enforced = network.id, network.policy is not None and network.policy.mode is Mode.ENFORCE
        return LiveTable(_KIND, copy, restore, cut_off.network if is_enforced else None)

    def _enforce(self, network: DesiredNetwork, *, is_periodic: bool) -> None:
        assert self._state is not None
        state = network, self._state[0].sandboxes, *self._state[1:]
        is_new = network.id not in self._installed or self._ruleset(network.id).error_of(_KIND) != ""
        is_first_table = is_new and not self._open(network.id)
        installed, kernel = self._installed[network.id], self._ruleset(network.id)
        mode_before = Mode.OFF if is_first_table else installed.table.mode
        commands = installed.table.update(*state)
        suspects = installed.table.take_suspects(is_periodic=is_periodic)
        is_first_denial = is_first_table or (mode_before, installed.table.mode) == (Mode.LEARN, Mode.ENFORCE)
        if suspects and is_first_denial:
            sockets = {name: self._sockets_of(name, only_udp=True) for name in suspects}
            commands += ruleset.expect_replies(self._review(network, suspects, sockets).expected)
        if suspects and is_new and not is_first_table:
            with suppress(OSError):  # the table is damaged
                commands += installed.table.sever({_INHERITED: flows.read_severed(kernel.netlink)})
        if suspects:
            # The scan follows the new rules, and so sees all that the old ones have let in.
            lists_flows = bool(commands) and (is_first_table or not is_new)
            self._unscanned.append(_Suspects(network.id, installed, suspects, lists_flows, is_new))
        if not commands:
            return
        self._run(network.id, commands)
        if is_new:
            kernel.remove_stray_chains()
            kernel.own(self._declaration(network))
        installed.names.update(installed.table.rules.names)
        if is_first_table:
            self._count_from_zero(network.id)
        if is_new:
            self._collect(network.id)

    def _run(self, network_id: str, commands: Sequence[str]) -> None:
        """Change a network's table, or replace it if it rejects the change."""
        kernel = self._ruleset(network_id)
        try:
            if commands:
                kernel.run(_script(commands))
        except OSError as error:
            name = network_name(network_id)
            log.warning("replacing a policy table that rejected a change", network=name, reason=str(error))
            self._collect(network_id, is_final=True)
            self._count_from_zero(network_id)
            kernel.run(_script((*ruleset.REMOVE, *self._installed[network_id].table.copy_commands())))

    # Open connections

    def _scan(self, suspects: _Suspects, names: Iterator[str], sockets: dict[str, list[Socket]]) -> None:
        """List the next sandbox's sockets, on the scanner's thread. More urgent jobs can come between two."""
        if (name := next(names, None)) is not None:
            sockets[name] = self._sockets_of(name)
            self._scanner.submit(Urgency.POLICY, partial(self._scan, suspects, names, sockets))
            return
        with suppress(RuntimeError):  # the worker is stopping
            self._thread.submit(self._sever, suspects, sockets)

    def _sockets_of(self, sandbox: str, *, only_udp: bool = False) -> list[Socket]:
        return connections.sockets_of(partial(self._namespaces.entered, sandbox), only_udp=only_udp)

    def _sever(self, suspects: _Suspects, sockets: Mapping[str, Sequence[Socket]]) -> None:
        """End the open connections that the present rules deny, and list those without a rule."""
        id_, installed = suspects.network_id, suspects.installed
        if self._state is None or self._installed.get(id_) is not installed:
            return  # a new table has its own suspects
        network = next(each for each in self._state[0].networks if each.id == id_)
        macs = {name: mac for name, mac in suspects.macs.items() if installed.table.has_local(name, mac)}
        review = self._review(network, macs, sockets)
        if suspects.are_all:
            review.severed[_INHERITED] = frozenset()
        try:
            self._run(id_, installed.table.sever(review.severed))
        except OSError as error:
            self._forget(id_)
            self._ruleset(id_).fail(self._declaration(network), error)
        if suspects.lists_flows:
            for each in review.without_rule:
                each.last_seen.seconds = int(time.time())
            self._archive.add(id_, review.without_rule)

    def _review(
        self, network: DesiredNetwork, macs: Mapping[str, str], sockets: Mapping[str, Sequence[Socket]]
    ) -> Review:
        """Review the open connections of the sandboxes with these names and MACs."""
        assert self._state is not None
        reviewer = Reviewer(network, self._state[0].sandboxes, self._installed[network.id].table.rules)
        for name, mac in macs.items():
            reviewer.add(name, mac, sockets[name])
        return reviewer.result

    # Flows

    def _collect(self, network_id: str, *, is_final: bool = False) -> None:
        """Copy a table's flows to the archive. `is_final` means that the table is about to be deleted."""
        installed = self._installed[network_id]
        current = installed.table.rules.names
        # If the table is gone, `_count_from_zero` records the loss.
        with suppress(OSError), self._archive.editing(network_id) as history:
            names = {**history.names, **installed.names, **current}
            found = flows.read_flows(netlink := self._ruleset(network_id).netlink, names, time.time())
            history.observe(found, flows.read_counters(netlink).get(ruleset.SKIPPED, 0))
            history.names, installed.names = {} if is_final else dict(current), {}

    def _collect_leftover(self, network_id: str) -> None:
        """Collect the flows of a network that this node left while its worker was down."""
        with suppress(OSError):
            if self._namespaces.exists(network_name(network_id)):
                self._open(network_id)
                self._forget(network_id, is_final=True)
        self._count_from_zero(network_id)

    def _count_from_zero(self, network_id: str) -> None:
        """Note that a network's previous table is gone, and whether its last flows went with it."""
        with self._archive.editing(network_id) as history:
            if history.names:
                history.lost_at = int(time.time())
            history.counted, history.names = {}, {}

    def _open(self, network_id: str) -> bool:
        """Open a network's namespace, and report whether it has a table."""
        self._forget(network_id)
        self._namespaces.create(network_name(network_id))
        self._installed[network_id] = _Installed(PolicyTable(sets := _set_names(self._ruleset(network_id))))
        return bool(sets)

    def _remove(self, network_id: str) -> None:
        """Remove a network's table, which a previous worker may have installed."""
        self._forget(network_id)
        if self._namespaces.exists(network_name(network_id)):
            with closing(kernel := self._ruleset(network_id)):
                if _set_names(kernel):
                    kernel.run(_script(ruleset.REMOVE))
        self._archive.discard(network_id)
        self._without_table.add(network_id)

    def _forget(self, network_id: str, *, is_final: bool = False) -> None:
        if network_id in self._installed:
            self._collect(network_id, is_final=is_final)
            del self._installed[network_id]
        if self._namespaces.exists(network_name(network_id)):
            self._ruleset(network_id).disown(_KIND)


def _set_names(kernel: Ruleset) -> list[str]:
    """Return the sets of a namespace's policy table; none if there is no table."""
    try:
        return flows.set_names(kernel.netlink)
    except OSError as error:
        if error.errno not in _NO_TABLE:
            raise
        return []


def _script(commands: Iterable[str]) -> str:
    return "\n".join(commands) + "\n"
