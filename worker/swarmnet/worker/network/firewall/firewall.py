"""Rules of ours in the host's firewall: put in as a whole, put back when a hand undid them, taken out.

Whichever firewall takes them has them: nftables in a table of ours, iptables at the head of its own chains,
each with the set's name as its comment. By that alone a set knows its rules: none touches another's, or those
of other programs, whatever these speak of.
"""

from __future__ import annotations

import asyncio
import asyncio.subprocess
import shutil
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, takewhile
from pathlib import Path
from typing import Final, Protocol

import structlog

from swarmnet.core.errors import NotSupportedHere
from swarmnet.worker.network.firewall.firewall_state import IPV4_TABLES, IPV6_TABLES, used_tables

log = structlog.get_logger()

_IPV6: Final = Path("/proc/sys/net/ipv6")
"""This folder is there if the kernel has IPv6."""


_LEGACY: Final = "iptables-legacy"
_USED: Final = {
    _LEGACY: IPV4_TABLES,
    "ip6tables-legacy": IPV6_TABLES,
}
"""The files with the names of the tables that were ever used. Others have no rule, and none to list."""
_REFUSES_ALL: Final = ("-j REJECT", "-j DROP")
"""How a rule begins, behind its chain, that ends a chain for everybody."""
_LEADS: Final = " -j DNAT "
"""Is in rules that lead connections elsewhere. The first such rule counts, so others' stand before ours."""


@dataclass(frozen=True, slots=True)
class Rules:
    """One set of rules in both languages. `nftables`: the chains in the inet table `name`; without any there,
    nftables is not asked.

    `iptables` and `ip6tables`: by table, the rules in order, each with its chain, as iptables lists them but
    for the comment. `last`: those of the filter table, for both, that come after what others decide; only a
    refusal of all that is left stands behind them. `former`: rules of release 0.1.0, which had no comment;
    so had those that are here still. `lasting`: the table stays while its rules are replaced. Connections may
    refer to what else it has; and a packet could pass both a new chain and the one that it replaces unseen.
    """

    name: str
    nftables: str = ""
    iptables: Mapping[str, Sequence[str]] = field(default_factory=dict)
    ip6tables: Mapping[str, Sequence[str]] = field(default_factory=dict)
    last: Sequence[str] = ()
    former: Sequence[str] = ()
    lasting: bool = False

    def marked(self, rule: str) -> str:
        match, jump, target = rule.rpartition(" -j ")
        return f"{match} -m comment --comment {self.name}{jump}{target}"

    def among(self, rules: Iterable[str]) -> list[str]:
        """The rules that belong to this set."""
        mark = f" --comment {self.name} "
        plain = {*chain(*self.iptables.values(), *self.ip6tables.values()), *self.last, *self.former}
        return [each for each in rules if mark in each or each in plain]


class Firewall(Protocol):
    """A firewall that can hold the rules."""

    @property
    def name(self) -> str: ...
    @property
    def rules(self) -> Rules: ...

    async def install(self) -> None:
        """Put the rules in, or leave them. OSError or `CommandFailed` if this firewall is not to be had."""

    async def change(self, rules: Rules) -> Firewall:
        """Have these in their place, under the same name. OSError or `CommandFailed` if that fails."""

    async def mend(self) -> bool:
        """Put back what is gone of the installed rules; whether anything was. OSError, `CommandFailed`."""

    async def remove(self) -> None:
        """Take the rules out; nothing if they are not there. OSError or `CommandFailed` if that fails."""


class CommandFailed(Exception):
    """A firewall command said no. The message is its own."""


_own_commands: Final = deque[int](maxlen=100)
"""The last processes by which this worker has changed rules."""


def is_own_command(pid: int) -> bool:
    return pid in _own_commands


async def _run(*argv: str, stdin: str = "") -> str:
    """Standard output. CommandFailed with the line of standard error that says why."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*argv, stdin=pipe, stdout=pipe, stderr=pipe)
    _own_commands.append(process.pid)
    out, said = await process.communicate(stdin.encode())
    if process.returncode != 0:
        lines = said.decode(errors="replace").strip().splitlines() or [f"status {process.returncode}"]
        raise CommandFailed(next((line for line in lines if "rror" in line), lines[-1]))
    return out.decode(errors="replace")


@dataclass(slots=True)
class Nftables:
    """A table of our own, for IPv4 and IPv6.

    Protocols are numbers, in the rules and as they are listed: nft looks most names up in /etc/protocols,
    which a host may lack, or get meanwhile.
    """

    rules: Rules
    name: str = "nftables"
    _installed: str = ""
    """The table as nft lists it, without counters."""

    async def install(self) -> None:
        """Puts the rules in by one transaction: at no moment are there neither the old nor the new ones."""
        if self.rules.lasting:
            with suppress(CommandFailed):  # chains of these names are there, of another kind or priority
                await self._put(f"add table inet {self.rules.name}\nflush table inet {self.rules.name}\n")
                return
        await self._put(self._removal())

    async def _put(self, clearing: str) -> None:
        table = f"table inet {self.rules.name} {{\n{self.rules.nftables}}}\n"
        await _run("nft", "-f", "-", stdin=clearing + table)
        self._installed = await self._listed()

    async def change(self, rules: Rules) -> Firewall:
        changed = Nftables(rules, self.name)
        await changed.install()
        return changed

    async def mend(self) -> bool:
        try:
            if await self._listed() == self._installed:
                return False
        except CommandFailed:
            pass  # there is no such table
        await self.install()
        return True

    async def remove(self) -> None:
        await _run("nft", "-f", "-", stdin=self._removal())

    def _removal(self) -> str:
        return f"add table inet {self.rules.name}\ndelete table inet {self.rules.name}\n"

    async def _listed(self) -> str:
        terse = ["--terse"] if " dynamic" in self.rules.nftables else []  # packets add to such sets
        return await _run("nft", "--numeric", "--stateless", *terse, "list", "table", "inet", self.rules.name)


@dataclass(frozen=True, slots=True)
class Iptables:
    """Rules in the built-in chains. `name` is the command, e.g. iptables-legacy.

    They are there for IPv4, and for IPv6 where the kernel has it. Whole tables are listed and written at a
    time, since each call of the command is slow where forks are.
    """

    rules: Rules
    name: str

    async def install(self) -> None:
        await self.mend()

    async def change(self, rules: Rules) -> Firewall:
        """What this set has had, the next one knows by its name."""
        changed = Iptables(rules, self.name)
        await changed.mend()
        return changed

    async def mend(self) -> bool:
        mended = False
        for command, head in self._commands():
            if await self._replace(command, head, self.rules.last if head else ()):
                mended = True
        return mended

    async def remove(self) -> None:
        for command, _ in self._commands():
            await self._replace(command, {}, ())

    def _commands(self) -> Iterator[tuple[str, Mapping[str, Sequence[str]]]]:
        yield self.name, self.rules.iptables
        if _IPV6.exists():
            yield self.name.replace("iptables", "ip6tables"), self.rules.ip6tables

    async def _replace(self, command: str, head: Mapping[str, Sequence[str]], last: Sequence[str]) -> bool:
        """Have these there and no others of the set, each table at one stroke. Whether that was a change."""
        listed = await self.listed(command, needed=bool(head))
        lines = []
        for table in sorted(head.keys() | listed.keys()):
            first = [self.rules.marked(each) for each in head.get(table, ())]
            behind = [self.rules.marked(each) for each in last] if table == "filter" else []
            there = listed.get(table, [])
            ours = self.rules.among(there)
            whole = sorted(ours, key=_chain) == sorted([*first, *behind], key=_chain)
            if not (whole and all(_is_last(each, there) for each in behind)):
                others = [each for each in there if each not in ours]
                lines += [f"*{table}", *_changes(ours, others, first, behind), "COMMIT"]
        if lines:  # a kernel may lack a table that needs nothing
            await _run(f"{command}-restore", "-w", "--noflush", stdin="\n".join([*lines, ""]))
        return bool(lines)

    @staticmethod
    async def listed(command: str, *, needed: bool) -> dict[str, list[str]]:
        """Everybody's rules by table. A command that is missing has none, unless it is `needed`."""
        rules: dict[str, list[str]] = {}
        if command in _USED and not used_tables(_USED[command]):
            return rules
        try:
            saved = await _run(f"{command}-save")
        except FileNotFoundError:
            if needed:
                raise
            return rules
        table = ""
        for line in saved.splitlines():
            if line.startswith("*"):
                table = line[1:]
            elif line.startswith("-A "):
                rules.setdefault(table, []).append(line.removeprefix("-A "))
        return rules


def _changes(
    ours: Iterable[str], others: Sequence[str], first: Sequence[str], behind: Iterable[str]
) -> Iterator[str]:
    """The commands that remove `ours`, put `first` at the head of its chains, and `behind` and what leads
    connections elsewhere after the others'."""
    yield from (f"-D {each}" for each in ours)
    yield from (f"-I {each}" for each in reversed(first) if _LEADS not in each)
    yield from (f"-A {each}" for each in first if _LEADS in each)
    added = Counter(_chain(each) for each in first if _LEADS not in each)
    for each in behind:
        name, _, rule = each.partition(" ")
        added[name] += 1
        yield f"-I {name} {len(_decisions(name, others)) + added[name]} {rule}"


def _decisions(name: str, rules: Iterable[str]) -> list[str]:
    """The chain's rules up to the refusal of all that is left: what is behind that, no packet gets to."""
    in_chain = (each for each in rules if _chain(each) == name)
    return list(takewhile(lambda each: not each.partition(" ")[2].startswith(_REFUSES_ALL), in_chain))


def _is_last(rule: str, there: Sequence[str]) -> bool:
    """Whether no packet gets to the rule that others may forbid. A firewall that is turned on later adds its
    rules at the end."""
    decisions = _decisions(_chain(rule), there)
    if rule not in decisions:
        return False
    return all(each.endswith("-j ACCEPT") for each in decisions[decisions.index(rule) :])


def _chain(rule: str) -> str:
    return rule.partition(" ")[0]


async def install(*choices: Rules) -> Firewall:
    """The first firewall that takes the first of these sets, or else the next one. NotSupportedHere, with
    what each said, if none does."""
    return await _first([each for rules in choices for each in _firewalls(rules)])


def _firewalls(rules: Rules) -> list[Firewall]:
    iptables = Iptables(rules, _LEGACY), Iptables(rules, "iptables")
    return [Nftables(rules), *iptables] if rules.nftables else [*iptables]


async def install_beside(other: Firewall | None, rules: Rules) -> Firewall:
    """Installs rules that let something through. iptables has them if it can: whoever uses it there may let
    through what is his own and drop the rest. Of its two kinds that is the one that this host calls so.

    `other`: a firewall that is known to work."""
    if isinstance(other, Iptables):
        installed = await _first([Iptables(rules, name) for name in dict.fromkeys(("iptables", other.name))])
    else:
        installed = await _first(_firewalls(rules)[::-1])
    if installed.name == "iptables" and _program("iptables") != _program(_LEGACY):
        try:
            await Iptables(rules, _LEGACY).remove()  # an earlier worker may have had them there
        except (OSError, CommandFailed) as error:
            log.warning("earlier firewall rules not removed", firewall=_LEGACY, error=str(error))
    return installed


async def install_apart(other: Firewall | None, rules: Rules) -> Firewall:
    """Install rules in a table of nftables, where no iptables command removes them, or else as
    `install_beside` does."""
    with suppress(NotSupportedHere):
        return await _first([Nftables(rules)])
    return await install_beside(other, rules)


async def rules_of_others(table: str) -> list[str]:
    """What other programs have in that table for IPv4, in either kind of iptables."""
    rules: list[str] = []
    for name in ("iptables", _LEGACY):
        with suppress(OSError, CommandFailed):  # this host has none of that kind
            rules += (await Iptables.listed(name, needed=False)).get(table, [])
    return [each for each in rules if " --comment swarmnet" not in each]


def _program(name: str) -> Path:
    """The file behind the links by which Debian has a command be one or the other."""
    return Path(shutil.which(name) or name).resolve()


async def _first(firewalls: Sequence[Firewall]) -> Firewall:
    refusals = []
    for firewall in firewalls:
        try:
            await firewall.install()
        except (OSError, CommandFailed) as error:
            refusals.append(f"{firewall.name}: {error}")
        else:
            return firewall
    raise NotSupportedHere(
        f"no firewall took the rules that are needed ({'; '.join(refusals)})",
        hint="Install nftables or iptables; the kernel needs nf_tables, or ip_tables with xt_policy, "
        "xt_conntrack, xt_mark and xt_MASQUERADE.",
    )


async def repair(firewalls: Iterable[Firewall | None]) -> str:
    """Reinstall the rule sets that have changed, in this order. Return what was done, or an empty string."""
    repaired, outcomes = [], []
    for each in filter(None, firewalls):
        name = f"{each.rules.name} ({each.name})"
        try:
            if await each.mend():
                repaired.append(name)
        except (OSError, CommandFailed) as error:
            log.warning("failed to repair firewall rules", rules=name, error=str(error))
            outcomes.append(f"firewall rules NOT put back: {name}: {error}")
    if repaired:
        log.warning("firewall rules put back", rules=repaired)
        outcomes.append(f"firewall rules put back: {', '.join(repaired)}")
    return "; ".join(outcomes)
