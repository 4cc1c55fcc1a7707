"""The egress tables in a node's sandboxes, and the names that their tasks have resolved.

Each such sandbox has a journal of JSON lines: its policy and link, then one line for each name and address.
With it a restarted worker admits DNS answers before it has an assignment.
"""

from __future__ import annotations

import json
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import cache
from ipaddress import ip_address
from pathlib import Path
from typing import Final, TypeAlias

import structlog

from swarmnet.api.v1.flows_pb2 import Flow
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.datapath.desired import DesiredSandbox, sandbox_name
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.datapath.interface import Interface
from swarmnet.core.network.egress_policy import is_name
from swarmnet.core.network.enforcement.egress import (
    NODE_NEEDS,
    REMOVE,
    TABLE_NAME,
    EgressPolicy,
    EgressTable,
    Link,
)
from swarmnet.core.network.extra_hosts import host_pairs
from swarmnet.core.network.policy import Mode
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.firewall import libnftables, tables
from swarmnet.worker.network.netlink import conntrack
from swarmnet.worker.network.netlink import rtnetlink as rt
from swarmnet.worker.network.netlink.accepted import track_accepted
from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER, NETLINK_ROUTE, Netlink
from swarmnet.worker.network.netlink.nft_sets import INET, NftSet, commit
from swarmnet.worker.network.overlay.namespaces import Namespaces, in_temporary_namespace
from swarmnet.worker.network.policy.egress_flows import take_flows

log = structlog.get_logger()

Resolved: TypeAlias = tuple[str, str]
"""A DNS name and one of its addresses."""
MAX_RESOLVED = 4096
_MAX_NAMES_OF_FLOW: Final = 16


@cache
def can_enforce_egress() -> bool:
    """Report whether this host can load the egress tables, by trying it in an empty namespace."""
    try:
        with in_temporary_namespace():
            _run(EgressTable(EgressPolicy("", Mode.ENFORCE), Link("lo", ("192.0.2.1",))).install(()))
    except OSError as error:
        log.info("this node cannot enforce egress rules", reason=str(error), hint=NODE_NEEDS)
        return False
    return True


@dataclass(slots=True)
class _LastUse:
    """The time of the last DNS answer with a name and address. The DNS thread updates it in place."""

    at: float = 0.0


class _Confined:
    """One sandbox's tables and journal. Create it, and call `install`, in the sandbox's namespace."""

    def __init__(self, table: EgressTable, journal: Path, resolved: Iterable[Resolved]) -> None:
        self.table, self.journal = table, journal
        self.resolved = {each: _LastUse() for each in resolved}
        self.place = _place(table.link)
        self.netlink = Netlink(NETLINK_NETFILTER)
        self._in_kernel = tables.Tables(self.netlink)

    def matches(self) -> bool:
        def copy(_: Netlink) -> None:
            with closing(Netlink(NETLINK_ROUTE)) as routing:
                routing.execute(rt.new_bridge(self.table.link.name, 1500))
            _run(self.table.install(self._known()))

        return self._in_kernel.match(copy)

    def install(self, table: EgressTable, *, keep_flows: bool) -> None:
        _run((*(self.table.clear() if keep_flows else REMOVE), *table.install(self._known(table))))
        self.table = table
        self._in_kernel.mark_correct()
        try:
            self.journal.parent.mkdir(parents=True, exist_ok=True)
            replace_file(self.journal, _lines([(table.policy, table.link), *self.resolved]), durable=False)
        except OSError as error:
            log.warning("failed to save a task's egress state", reason=str(error))

    def admit(self, pairs: Sequence[Resolved]) -> None:
        elements = defaultdict[str, dict[bytes, bytes]](dict)
        for name, address in (new := [each for each in pairs if each not in self.resolved]):
            for each in self.table.sets_for(name, address):
                elements[each][ip_address(address).packed] = b""
        messages = [e for name, keys in elements.items() for e in NftSet(INET, TABLE_NAME, name).add(keys)]
        commit(self.netlink, messages)
        self.resolved.update({each: _LastUse(time.monotonic()) for each in new})
        with suppress(OSError), self.journal.open("ab") as file:  # only a restart depends on it
            file.write(_lines(new))

    def evict(self) -> None:
        """Forget a quarter of the names: first those that no rule selects, then the least recent."""
        ranked = sorted(self.resolved, key=lambda e: (bool(self.table.sets_for(*e)), self.resolved[e].at))
        self.resolved = {each: self.resolved[each] for each in ranked[-MAX_RESOLVED * 3 // 4 :]}

    def take_flows(self) -> tuple[list[Flow], int]:
        names = defaultdict(list)
        for name, address in self._known():
            names[address].append(name)

        def names_of(address: str, allowed: bool) -> list[str]:
            found = [each for each in names[address] if not allowed or self.table.sets_for(each, address)]
            return found if 0 < len(found) <= _MAX_NAMES_OF_FLOW else [address]

        flows, skipped = take_flows(self.netlink, self.table.policy.service, names_of)
        if flows or skipped:
            self._in_kernel.count_write()
        return flows, skipped

    def _known(self, table: EgressTable | None = None) -> set[Resolved]:
        table = table or self.table
        hosts = host_pairs(map(str.lower, table.policy.hosts), next(iter(table.link.gateways), ""))
        fixed = ((name, str(ip_address(ip_address(ip).packed))) for name, ip in hosts if is_name(name))
        return {*fixed, *self.resolved}


class EgressEnforcer:
    """The only writer of egress tables. All but `unknown` run on the data path's thread.

    `on_drift` gets the name of a sandbox whose tables another program has changed. `on_flows` gets new flows
    and the number of packets that could not be recorded.
    """

    def __init__(
        self,
        namespaces: Namespaces,
        directory: Path,
        on_drift: Callable[[str], None],
        on_flows: Callable[[list[Flow], int], None],
    ) -> None:
        self._namespaces, self._directory = namespaces, directory
        self._on_drift, self._on_flows = on_drift, on_flows
        self._confined: dict[str, _Confined] = {}
        self._verified: set[str] = set()

    def resume(self) -> None:
        """Adopt the tables that the previous worker left."""
        for path in self._directory.glob("*"):
            try:
                with self._namespaces.entered(path.name):
                    self._confined[path.name] = _load(path)
            except (OSError, ValueError, TypeError, InvalidArgument):
                path.unlink(missing_ok=True)

    def release(self, wanted: Iterable[DesiredSandbox]) -> dict[str, str]:
        """Remove the tables of sandboxes whose policy is now off, and forget those that are not `wanted`.

        Call it before sandboxes are removed. Return errors by sandbox name.
        """
        policies = {sandbox_name(each.id): each.egress_policy for each in wanted} if self._confined else {}
        failures = {}
        for name in [each for each in self._confined if policies.get(each) is None]:
            self._collect(self._confined[name])
            try:
                if name in policies and self._namespaces.exists(name):
                    with self._namespaces.entered(name):
                        _run(REMOVE)
                self._confined[name].journal.unlink(missing_ok=True)
                tables.close_later(self._confined.pop(name).netlink)
            except OSError as error:
                failures[name] = f"egress policy: {error.strerror or error}"
            self._verified.discard(name)
        return failures

    def enforce(
        self, wanted: Iterable[DesiredSandbox], built: Mapping[str, Sequence[Interface]], *, verify: bool
    ) -> dict[str, str]:
        """Install the sandboxes' policies, and if `verify`, repair them. Return errors by sandbox name."""
        failures = {}
        if verify:
            self._verified.clear()
        for name, policy in ((sandbox_name(e.id), e.egress_policy) for e in wanted if e.egress_policy):
            if (interfaces := built.get(name)) and interfaces[-1].network == EGRESS:
                link = interfaces[-1].name or f"eth{len(interfaces) - 1}"
                own, gateways = _addresses(interfaces[-1:]), interfaces[-1].gateways
                try:
                    with self._namespaces.entered(name):
                        self._enforce(name, policy, Link(link, own, gateways, _addresses(interfaces)))
                except OSError as error:
                    self._verified.discard(name)
                    failures[name] = f"egress policy: {error.strerror or error}. {NODE_NEEDS}"
        return failures

    def unknown(self, name: str, pairs: Iterable[Resolved]) -> list[Resolved]:
        """Return those of a DNS answer's pairs that need `admit`, and mark the others as in use."""
        new = []
        if confined := self._confined.get(name):
            for each in pairs:
                if use := confined.resolved.get(each):
                    use.at = time.monotonic()
                elif is_name(each[0]):
                    new.append(each)
        return new

    def admit(self, name: str, pairs: Sequence[Resolved]) -> None:
        """Remember the names that a sandbox has resolved, and allow the addresses that its rules select."""
        if (confined := self._confined.get(name)) is None:
            return
        try:
            if len(confined.resolved) + len(pairs) > MAX_RESOLVED:
                self._collect(confined)
                intact = confined.matches()
                confined.evict()
                with self._namespaces.entered(name):
                    confined.install(confined.table, keep_flows=intact)
            confined.admit(pairs)
        except OSError as error:
            if name in self._verified:
                log.warning("failed to allow a resolved address", where=name, reason=str(error))
            self._verified.discard(name)

    def collect(self) -> None:
        """Move all recorded flows from the kernel to `on_flows`."""
        for each in self._confined.values():
            self._collect(each)

    def close(self) -> None:
        """Close all sockets. The tables stay in force."""
        while self._confined:
            tables.close_later(self._confined.popitem()[1].netlink)

    def _enforce(self, name: str, policy: EgressPolicy, link: Link) -> None:
        old = self._confined.get(name)
        if old is None or old.place != _place(link):
            new = _Confined(EgressTable(policy, link), self._directory / name, old.resolved if old else ())
            if old:
                self._collect(old)
            try:
                track_accepted(new.netlink, link.addresses)
                new.install(new.table, keep_flows=False)
            except OSError:
                new.netlink.close()
                raise
            self._confined[name] = new
            if old:
                tables.close_later(old.netlink)
            conntrack.set_timeouts()
        elif (changed := (old.table.policy, old.table.link) != (policy, link)) or name not in self._verified:
            if not (intact := old.matches()):
                self._on_drift(name)
            if changed or not intact:
                self._collect(old)
                old.install(EgressTable(policy, link), keep_flows=intact)
        self._verified.add(name)

    def _collect(self, confined: _Confined) -> None:
        with suppress(OSError):  # the table is damaged, which the next repair reports
            flows, skipped = confined.take_flows()
            if flows or skipped:
                self._on_flows(flows, skipped)


def _load(journal: Path) -> _Confined:
    first, *lines = journal.read_bytes().splitlines()
    (service, mode, rules, hosts), (link, *addresses) = json.loads(first)
    resolved = []
    for line in lines:
        with suppress(ValueError):  # a full disk cut it short
            name, address = json.loads(line)
            resolved.append((name, address))
    policy = EgressPolicy(service, Mode(mode), tuple(rules), tuple(hosts))
    return _Confined(EgressTable(policy, Link(link, *map(tuple, addresses))), journal, resolved)


def _lines(rows: Iterable[object]) -> bytes:
    return "".join(json.dumps(each) + "\n" for each in rows).encode()


def _place(link: Link) -> tuple[int, int]:
    """Identify the calling thread's namespace and its link. A chain on a link is deleted with the link."""
    index = 0
    with suppress(OSError):
        index = socket.if_nametoindex(link.name)
    return Path("/proc/thread-self/ns/net").stat().st_ino, index


def _addresses(interfaces: Iterable[Interface]) -> tuple[str, ...]:
    return tuple(address.partition("/")[0] for each in interfaces for address in each.addresses)


def _run(commands: Iterable[str]) -> None:
    libnftables.run("\n".join(commands) + "\n")
