"""The owner of all nftables tables inside the namespaces of networks and sandboxes.

Other modules declare what a namespace needs. This one writes it, compares it with the kernel, repairs it
and reports that. A namespace whose required table is not in force has an error, so nothing starts or
connects there, and the traffic that the table restricts is cut off until the table is back.

This runs on the data path's thread. Others may only `find` a ruleset, and read or `commit` under its lock.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import cache, lru_cache, partial, wraps
from threading import Lock, RLock
from typing import Concatenate, ParamSpec, TypeVar
from weakref import WeakValueDictionary

import structlog

from swarmnet.core.network.firewall import lookups
from swarmnet.core.network.firewall.model import Rule, RuleSet
from swarmnet.core.network.firewall.nftables import transaction
from swarmnet.worker.network.firewall import libnftables, tables, xtables
from swarmnet.worker.network.netlink import nft_sets
from swarmnet.worker.network.netlink.closing import close_later
from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER, Message, Netlink
from swarmnet.worker.network.overlay.namespaces import Namespaces, in_temporary_namespace

log = structlog.get_logger()

P = ParamSpec("P")
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class FixedTable:
    """A table whose whole content is `rules`. `kind` names it in errors and repair events.

    `fallback` holds rules for one table of iptables, for a kernel that refuses the others. `cut_off` is
    called in the namespace: with True while the table is not in force, and with False afterwards.
    """

    kind: str
    rules: RuleSet
    is_required: bool = True
    fallback: tuple[Rule, ...] = ()
    cut_off: Callable[[bool], None] | None = field(default=None, compare=False)

    @property
    def fallback_table(self) -> str:
        """The iptables table that `fallback` replaces."""
        return self.fallback[0].chain.table


@dataclass(frozen=True, slots=True)
class LiveTable:
    """A required table that its module changes piece by piece, through `Ruleset.run` and `commit`.

    `copy` creates its present content in an empty namespace. `restore` installs it anew after damage.
    """

    kind: str
    copy: Callable[[Ruleset], None]
    restore: Callable[[], None]
    cut_off: Callable[[bool], None] | None = None


@dataclass(slots=True)
class _Owned:
    table: FixedTable | LiveTable
    error: str = ""
    is_verified: bool = True
    """True if the table was right at the generation that its Ruleset has last seen."""
    fallback_entries: list[bytes] | None = None


def _locked(method: Callable[Concatenate[Ruleset, P], T]) -> Callable[Concatenate[Ruleset, P], T]:
    @wraps(method)
    def call(ruleset: Ruleset, /, *args: P.args, **kwargs: P.kwargs) -> T:
        with ruleset.lock:
            return method(ruleset, *args, **kwargs)

    return call


class Ruleset:
    """The nftables of one namespace, which `entered` moves the calling thread into."""

    def __init__(
        self,
        entered: Callable[[], AbstractContextManager[None]] = nullcontext,
        on_repair: Callable[[str], None] = lambda _: None,
        lock: RLock | None = None,
    ) -> None:
        self.lock = lock or RLock()
        """Guards the socket, and keeps the tables in step with their modules' state."""
        self.entered, self._on_repair = entered, on_repair
        self._socket: Netlink | None = None
        self._owned: dict[str, _Owned] = {}
        self._generation = -1
        """Follows the kernel's count of transactions for as long as all of them are this process's."""

    @property
    def netlink(self) -> Netlink:
        """A netfilter socket in the namespace, for reading. Raises OSError."""
        if self._socket is None:
            with self.entered():
                self._socket = Netlink(NETLINK_NETFILTER)
        return self._socket

    @_locked
    def run(self, commands: str) -> None:
        """Run nft commands as one transaction. Raise OSError if it is refused."""
        if self._owned:
            self._notice_other_writers()
        with self.entered():
            libnftables.run(commands)
        if self._owned:  # a transaction that changes nothing is not counted
            self._generation = min(self._current_generation(), self._generation + 1)

    @_locked
    def commit(self, messages: Sequence[Message]) -> None:
        """Change set elements in one transaction, which must change something. Raise OSError."""
        if messages:
            nft_sets.commit(self.netlink, messages)
            self._generation += 1

    @_locked
    def own(self, table: LiveTable) -> None:
        """Take charge of a table that has just been installed in full."""
        self._succeed(table)

    @_locked
    def doubt(self) -> None:
        """Have the next repair compare all tables, although no other program has written."""
        self._generation = -1
        for each in self._owned.values():
            each.is_verified = False

    @_locked
    def remove_stray_chains(self) -> None:
        """Delete the empty chains that drop all packets, which reinstalling the rules leaves in place."""
        self.commit(tables.stray_chain_deletions(self.netlink))

    def fail(self, table: FixedTable | LiveTable, error: OSError) -> None:
        """Record that a table is not in force. Each repair tries to install it again."""
        reason = str(error.strerror or error)
        self._owned[table.kind] = _Owned(table, f"{table.kind}: {reason}", is_verified=False)
        if not _is_required(table):
            _warn(table.kind, reason)
        self._cut_off(table, is_cut=True)

    def error_of(self, kind: str) -> str | None:
        """Return why a table is not in force, "" if it is, and None if it is not owned."""
        return self._owned[kind].error if kind in self._owned else None

    def uses_fallback(self, kind: str) -> bool:
        return kind in self._owned and self._owned[kind].fallback_entries is not None

    def errors(self) -> str:
        """Return the errors of the required tables."""
        return "; ".join(e.error for e in self._owned.values() if e.error and _is_required(e.table))

    @_locked
    def put(self, table: FixedTable) -> None:
        """Install a table, unless it is there already. A failure is recorded, not raised."""
        owned = self._owned.get(table.kind)
        if owned and owned.table == table and not (owned.error and table.is_required):
            return
        try:
            self._install(table)
        except OSError as error:
            self.fail(table, error)

    @_locked
    def remove(self, table: FixedTable) -> None:
        """Delete a table, which a previous worker may have installed."""
        name = table.rules.name
        with suppress(OSError):  # without nftables there is no such table
            self.run(f"add table inet {name}\ndelete table inet {name}\n")
        with suppress(OSError), self.entered():
            if table.fallback and name in xtables.chain_names(table.fallback_table):
                xtables.replace(table.fallback_table, {})
        self._cut_off(table, is_cut=False)
        self.disown(table.kind)

    @_locked
    def disown(self, kind: str) -> None:
        """Stop repairing a table, and leave it as it is."""
        self._owned.pop(kind, None)
        if not self._owned:
            self.close()

    @_locked
    def repair(self) -> None:
        """Reinstall each table that differs or has failed. Read nothing unless another program wrote."""
        for owned in list(self._owned.values()):
            kind = owned.table.kind
            if not owned.error and self._is_intact(owned):
                continue
            try:
                if isinstance(owned.table, LiveTable):
                    owned.table.restore()
                else:
                    self._install(owned.table)
            except OSError as error:
                self.fail(owned.table, error)
            if not owned.error:
                failure = self.error_of(kind)
                self._on_repair(f"table NOT restored ({failure})" if failure else f"{kind} reinstalled")

    def fixed_tables(self) -> list[FixedTable]:
        return [each.table for each in self._owned.values() if isinstance(each.table, FixedTable)]

    @_locked
    def close(self) -> None:
        """Give up all tables, which stay in force. An open socket would keep the namespace alive."""
        self._owned.clear()
        if self._socket is not None:
            close_later(self._socket)
            self._socket = None

    def _install(self, table: FixedTable) -> None:
        try:
            for recreate in (False, True):  # the first keeps the elements that packets have added
                if not self._differs(table):
                    break
                with nullcontext() if recreate else suppress(OSError):
                    self.run(transaction(table.rules, recreate=recreate))
        except OSError as error:
            if not table.fallback:
                raise
            self._install_fallback(table, error)
        else:
            self._succeed(table)

    def _install_fallback(self, table: FixedTable, refusal: OSError) -> None:
        try:
            with self.entered():
                entries = xtables.replace(
                    table.fallback_table, xtables.encode(table.fallback), table.rules.name
                )
        except OSError:
            raise refusal from None
        self._owned[table.kind] = _Owned(table, fallback_entries=entries)
        self._cut_off(table, is_cut=False)

    def _succeed(self, table: FixedTable | LiveTable) -> None:
        self._notice_other_writers()
        self._owned[table.kind] = _Owned(table)
        self._cut_off(table, is_cut=False)  # a previous worker may have done it

    def _cut_off(self, table: FixedTable | LiveTable, *, is_cut: bool) -> None:
        if table.cut_off is not None:
            with suppress(OSError), self.entered():  # the namespace or its link is gone
                table.cut_off(is_cut)

    def _is_intact(self, owned: _Owned) -> bool:
        try:
            if isinstance(owned.table, FixedTable) and owned.fallback_entries is not None:
                with self.entered():
                    return xtables.IPV4.content(owned.table.fallback_table) == owned.fallback_entries
            self._notice_other_writers()
            owned.is_verified = owned.is_verified or not self._differs(owned.table)
        except OSError:  # reinstalling is harmless, and reports a lasting error
            return False
        return owned.is_verified

    def _differs(self, table: FixedTable | LiveTable) -> bool:
        wanted = _content_of(table.copy) if isinstance(table, LiveTable) else _fixed_content(table.rules)
        return bool(tables.differences(wanted, tables.read(self.netlink)))

    def _notice_other_writers(self) -> None:
        if (generation := self._current_generation()) != self._generation:
            self.doubt()
            self._generation = generation

    def _current_generation(self) -> int:
        return int.from_bytes(nft_sets.generation(self.netlink), "big")


class NamespaceTables:
    """The rulesets of named namespaces. `on_repair` gets a namespace's name and what was done there."""

    def __init__(self, namespaces: Namespaces, on_repair: Callable[[str, str], None]) -> None:
        self._namespaces, self._on_repair = namespaces, on_repair
        self._rulesets: dict[str, Ruleset] = {}
        self._declared: dict[str, Sequence[FixedTable]] = {}
        self._locks, self._locks_lock = WeakValueDictionary[str, RLock](), Lock()
        namespaces.on_leave = self._leave

    def lock_of(self, name: str) -> RLock:
        """Return the lock that all rulesets of this name have. Any thread may call it."""
        with self._locks_lock:
            return self._locks.setdefault(name, RLock())

    def find(self, name: str) -> Ruleset | None:
        return self._rulesets.get(name)

    def of(self, name: str) -> Ruleset:
        if name not in self._rulesets:
            entered = partial(self._namespaces.entered, name)
            self._rulesets[name] = Ruleset(entered, partial(self._on_repair, name), self.lock_of(name))
        return self._rulesets[name]

    def declare(self, wanted: Mapping[str, Sequence[FixedTable]]) -> None:
        """Install these tables, by namespace, and delete those that only the last call had."""
        for name, before in self._declared.items():
            kinds = {each.kind for each in wanted.get(name, ())}
            for table in (each for each in before if each.kind not in kinds):
                self.of(name).remove(table)
        self._declared = dict(wanted)
        for name, own in wanted.items():
            for table in own:
                self.of(name).put(table)

    def repair(self) -> None:
        for each in list(self._rulesets.values()):
            each.repair()

    def failures(self) -> dict[str, str]:
        """Return the errors of the required tables that are not in force, by namespace."""
        return {name: error for name, each in self._rulesets.items() if (error := each.errors())}

    def disown_fixed(self) -> None:
        """Give up the fixed tables, which stay in force, and close the sockets that only they need."""
        self._declared = {}
        for ruleset in self._rulesets.values():
            for table in ruleset.fixed_tables():
                ruleset.disown(table.kind)

    def close(self) -> None:
        """Close all sockets. The tables stay in force."""
        self._declared = {}
        while self._rulesets:
            self._rulesets.popitem()[1].close()

    def _leave(self, name: str) -> None:
        """Release a namespace that loses its name. Another runtime's gets its fixed tables deleted."""
        self._declared.pop(name, None)
        if (ruleset := self._rulesets.pop(name, None)) is None:
            return
        if self._namespaces.is_adopted(name) and self._namespaces.exists(name):
            for table in ruleset.fixed_tables():
                ruleset.remove(table)
            ruleset.remove(FixedTable("lookups", lookups.IN_CONTAINERS))  # it would hide Docker's resolver
        ruleset.close()


def refusal_of(commands: Iterable[str]) -> str:
    """Return why this host cannot run the nft commands in an empty namespace, or "" if it can."""
    try:
        with in_temporary_namespace():
            libnftables.run("\n".join(commands) + "\n")
    except OSError as error:
        return str(error)
    return ""


def _content_of(copy: Callable[[Ruleset], None]) -> tables.Content:
    with in_temporary_namespace():
        scratch = Ruleset()
        try:
            copy(scratch)
            return tables.read(scratch.netlink)
        finally:
            scratch.close()


@lru_cache(256)
def _fixed_content(rules: RuleSet) -> tables.Content:
    return _content_of(lambda scratch: scratch.run(transaction(rules)))


def _is_required(table: FixedTable | LiveTable) -> bool:
    return isinstance(table, LiveTable) or table.is_required


@cache
def _warn(kind: str, reason: str) -> None:
    """Log once for each reason, not for each sandbox."""
    log.warning("failed to install an optional table in a container", table=kind, reason=reason)
