"""The policy tables in the namespaces of a node's networks. All of this runs on the data path's thread."""

from __future__ import annotations

import errno
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import cache
from typing import Final

import structlog

from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork, network_name
from swarmnet.core.network.datapath.layout import Layout
from swarmnet.core.network.enforcement import ruleset
from swarmnet.core.network.enforcement.table import PolicyTable
from swarmnet.core.network.policy import NODE_NEEDS, Mode
from swarmnet.worker.network.firewall import libnftables
from swarmnet.worker.network.firewall.tables import Tables
from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER, Netlink
from swarmnet.worker.network.overlay.namespaces import Namespaces, in_temporary_namespace
from swarmnet.worker.network.policy import connections, flows
from swarmnet.worker.network.policy.archive import EGRESS_SCOPE, FlowArchive

log = structlog.get_logger()

_NO_TABLE: Final = (errno.ENOENT, errno.EPROTONOSUPPORT, errno.EINVAL, errno.EAFNOSUPPORT, errno.EOPNOTSUPP)
"""The errors for a missing table, and for a kernel without nftables."""


@cache
def can_enforce() -> bool:
    """Report whether this host can load a policy table, by trying it in an empty namespace."""
    try:
        with in_temporary_namespace():
            _run((*ruleset.reset(), *ruleset.chains(Mode.ENFORCE, ()), *ruleset.add_sandbox("probe")))
    except OSError as error:
        log.warning("this node cannot enforce network policy", reason=str(error), hint=NODE_NEEDS)
        return False
    return True


@dataclass(slots=True)
class _Installed:
    """A network's table, with a socket in its namespace."""

    table: PolicyTable
    netlink: Netlink
    inode: int
    in_kernel: Tables
    skipped: int = 0
    names: dict[int, str] = field(default_factory=dict)
    """The identities since flows were last collected. A job can come and go in that time."""


class Enforcer:
    """The only writer of policy tables. A network without a policy has none.

    `on_drift` is called with the name of a network whose table another program has changed.
    """

    def __init__(self, namespaces: Namespaces, archive: FlowArchive, on_drift: Callable[[str], None]) -> None:
        self._archive = archive
        self._has_updated = False
        self._on_drift = on_drift
        self._namespaces = namespaces
        self._installed: dict[str, _Installed] = {}
        self._without_table: set[str] = set()
        self._failures: dict[str, str] = {}

    def update(self, desired: Desired, wanted: Layout, actual: Layout) -> dict[str, str]:
        """Enforce each network's policy for the endpoints that `actual` has. Return errors by namespace name.

        A new network gets its table before its bridge.
        """
        ids, self._failures = {each.id for each in desired.networks}, {}
        self._without_table &= ids
        if not self._has_updated:
            self._has_updated = True
            for id_ in self._archive.scopes() - ids - {EGRESS_SCOPE}:
                self._collect_leftover(id_)
        for id_ in self._installed.keys() - ids:
            self._forget(id_, is_final=True)
        for network in desired.networks:
            try:
                if network.policy is not None:
                    self._without_table.discard(network.id)
                    self._enforce(network, desired, wanted, actual)
                elif network.id not in self._without_table:
                    self._remove(network.id)
            except OSError as error:
                self._forget(network.id)
                self._failures[network_name(network.id)] = f"network policy: {error.strerror or error}"
            except BaseException:
                self._forget(network.id)  # the table's contents are unknown
                raise
        return self._failures

    def collect_flows(self) -> None:
        """Copy all flows to the archive, and make room in the flow sets that are full."""
        self._archive.maintain(self._installed)
        for id_, each in self._installed.items():
            self._collect(id_)
            with suppress(OSError):  # a flow expired meanwhile; the next call tries again
                skipped = flows.read_counters(each.netlink).get(ruleset.SKIPPED, 0)
                if skipped != each.skipped and self._matches(id_):
                    flows.make_room(each.netlink)
                    each.skipped = skipped
                    each.in_kernel.mark_correct()
                    self._collect(id_)  # an evicted flow counts from zero again

    def refresh_flows(self, network_id: str) -> None:
        """Copy a network's flows to the archive. Raise FailedPrecondition if its table is not installed."""
        if failure := self._failures.get(network_name(network_id)):
            raise FailedPrecondition(failure, hint=NODE_NEEDS)
        if network_id in self._installed:
            self._collect(network_id)

    def counters(self) -> dict[str, dict[str, int]]:
        """Return the packet counters of each table, by network ID."""
        return {id_: flows.read_counters(each.netlink) for id_, each in self._installed.items()}

    def close(self) -> None:
        """Close all sockets. The tables stay in force."""
        for id_ in list(self._installed):
            self._forget(id_)

    def _enforce(self, network: DesiredNetwork, desired: Desired, wanted: Layout, actual: Layout) -> None:
        name, state = network_name(network.id), (network, desired.sandboxes, wanted, actual)
        if network.id in self._installed and not self._matches(network.id):
            self._on_drift(name)
            self._forget(network.id)
        is_new = network.id not in self._installed
        is_first_table = is_new and not self._open(network.id)
        installed = self._installed[network.id]
        if commands := installed.table.update(*state):
            with self._namespaces.entered(name):
                try:
                    _run(commands)
                except OSError as error:
                    log.warning(
                        "replacing a policy table that rejected a change", network=name, reason=str(error)
                    )
                    self._collect(network.id, is_final=True)
                    self._count_from_zero(network.id)
                    installed.table = PolicyTable()
                    _run((*ruleset.REMOVE, *installed.table.update(*state)))
            if is_new:
                installed.in_kernel.remove_stray_chains()
            installed.in_kernel.mark_correct()
            installed.names.update(installed.table.rules.names)
        if is_first_table:
            self._count_from_zero(network.id)
            found = connections.without_rule(
                self._namespaces, network, desired.sandboxes, installed.table.rules
            )
            self._archive.add(network.id, found)
        if is_new:
            self._collect(network.id)

    def _collect(self, network_id: str, *, is_final: bool = False) -> None:
        """Copy a table's flows to the archive. `is_final` means that the table is about to be deleted."""
        installed = self._installed[network_id]
        current = installed.table.rules.names
        # If the table is gone, `_count_from_zero` records the loss.
        with suppress(OSError), self._archive.editing(network_id) as history:
            names = {**history.names, **installed.names, **current}
            found = flows.read_flows(installed.netlink, names, time.time())
            history.observe(found, flows.read_counters(installed.netlink).get(ruleset.SKIPPED, 0))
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
        self._namespaces.create(name := network_name(network_id))
        with self._namespaces.entered(name):
            table, inode = PolicyTable(sets := _set_names()), self._namespaces.path(name).stat().st_ino
            netlink = Netlink(NETLINK_NETFILTER)
            self._installed[network_id] = _Installed(table, netlink, inode, Tables(netlink))
        return bool(sets)

    def _matches(self, network_id: str) -> bool:
        installed = self._installed[network_id]
        with suppress(OSError):  # reinstalling reports a lasting error
            inode = self._namespaces.path(network_name(network_id)).stat().st_ino
            copy = installed.table.copy_commands
            return inode == installed.inode and installed.in_kernel.match(lambda _: _run(copy()))
        return False

    def _remove(self, network_id: str) -> None:
        """Remove a network's table, which a previous worker may have installed."""
        self._forget(network_id)
        if self._namespaces.exists(name := network_name(network_id)):
            with self._namespaces.entered(name):
                if _set_names():
                    _run(ruleset.REMOVE)
        self._archive.discard(network_id)
        self._without_table.add(network_id)

    def _forget(self, network_id: str, *, is_final: bool = False) -> None:
        if network_id in self._installed:
            self._collect(network_id, is_final=is_final)
            self._installed.pop(network_id).netlink.close()


def _set_names() -> list[str]:
    """Return the sets of the policy table in the calling thread's namespace; none if there is no table."""
    try:
        with closing(Netlink(NETLINK_NETFILTER)) as netlink:
            return flows.set_names(netlink)
    except OSError as error:
        if error.errno not in _NO_TABLE:
            raise
        return []


def _run(commands: Iterable[str]) -> None:
    libnftables.run("\n".join(commands) + "\n")
