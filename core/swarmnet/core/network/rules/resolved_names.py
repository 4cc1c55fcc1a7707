"""The addresses that a task has resolved each name to, in bounded memory.

Programs cache addresses beyond their TTL, so nothing expires. Two separate budgets keep the names apart:

    first addresses     up to FIRST of each name; only further names fill it, and it evicts whole names
    further addresses   only rotating or large answers fill it, and it evicts from the names with the most

So one name's churn evicts only its own addresses. An address that is in use is never evicted.
"""

from collections.abc import Collection, Container, Iterator, Sequence
from typing import Final, TypeAlias

Pair: TypeAlias = tuple[str, bytes]
"""A DNS name and one of its packed addresses."""

FIRST: Final = 16
PER_NAME: Final = 512
BUDGET: Final = 4096
_MAX_OTHER_NAMES: Final = 16
"""The most names without a rule that are kept for one address because it is in use."""


class ResolvedNames:
    """Names and their addresses, both in the order of their last use. Not thread-safe."""

    def __init__(self) -> None:
        self._names: dict[str, dict[bytes, None]] = {}
        self._first = 0
        self._further = 0
        self.needs_trim = False

    def add(self, name: str, addresses: Sequence[bytes]) -> list[bytes]:
        """Note a use of the name and these addresses, and return those that are new for it."""
        known = self._names.pop(name, None) or {}
        self._names[name] = known
        new = []
        for address in addresses:
            if address in known:
                del known[address]
            else:
                new.append(address)
                self._count(len(known))
            known[address] = None
        return new

    def touch(self, name: str, address: bytes) -> None:
        """Note that the task has used a pair, if it is known."""
        if address in self._names.get(name, ()):
            self.add(name, (address,))

    def pairs(self) -> list[Pair]:
        """Return all pairs, the least recently used name first."""
        return [(name, address) for name, addresses in self._names.items() for address in addresses]

    def trim(self, patterns: Collection[str], in_use: Container[bytes]) -> list[Pair]:
        """Free a quarter of whatever is full, and return the evicted pairs. `patterns` are the name rules."""
        self.needs_trim = False
        evicted = self._oldest_addresses(in_use)
        self._remove(evicted)
        if self._first > BUDGET:
            self._remove(names := self._oldest_names(patterns, in_use))
            evicted += names
        return evicted

    def _count(self, position: int) -> None:
        """Count a name's new address. What a trim had to keep may stay above a limit for another quarter."""
        if position < FIRST:
            total, self._first = self._first, self._first + 1
        else:
            total, self._further = self._further, self._further + 1
        if _is_due(total, BUDGET) or _is_due(position, PER_NAME):
            self.needs_trim = True

    def _remove(self, pairs: list[Pair]) -> None:
        for name, address in pairs:
            known = self._names[name]
            del known[address]
            if len(known) < FIRST:
                self._first -= 1
            else:
                self._further -= 1
            if not known:
                del self._names[name]

    def _oldest_addresses(self, in_use: Container[bytes]) -> list[Pair]:
        if not self._further:
            return []
        large = {name: each for name, each in self._names.items() if len(each) > FIRST}
        limit, keep = PER_NAME, PER_NAME * 3 // 4
        if self._further > BUDGET:
            while sum(min(len(each), keep) - FIRST for each in large.values()) > BUDGET * 3 // 4:
                keep = max(keep * 3 // 4, FIRST)
            limit = keep
        return [
            (name, address)
            for name, addresses in large.items()
            if len(addresses) > limit
            for address in list(addresses)[:-keep]
            if address not in in_use
        ]

    def _oldest_names(self, patterns: Collection[str], in_use: Container[bytes]) -> list[Pair]:
        """Choose names without a rule before the others, and the oldest of the largest domains or rules."""
        allowed, others = list[tuple[str, str]](), list[tuple[str, str]]()
        for name in reversed(list(self._names)):
            if rules := " ".join([e for e in patterns_of(name) if e in patterns]) if patterns else "":
                allowed.append((name, rules))
            else:
                others.append((name, name.partition(".")[2]))
        room, evicted = BUDGET * 3 // 4, list[Pair]()
        groups_at: dict[bytes, set[str]] = {}
        for has_rule, names in ((True, allowed), (False, others)):
            for name, group in in_turns(names):
                addresses = self._names[name]
                room -= min(len(addresses), FIRST)
                for address in addresses:
                    is_needed = address in in_use and _represents(groups_at, address, group, has_rule)
                    if room < 0 and not is_needed:
                        evicted.append((name, address))
        return evicted


def patterns_of(name: str) -> Iterator[str]:
    """Yield the destinations of the rules that would select a name.

    >>> list(patterns_of("a.b.test"))
    ['a.b.test', '*.b.test', '*.test']
    """
    yield name
    while name := name.partition(".")[2]:
        yield "*." + name


def in_turns(grouped: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """Reorder (name, group) pairs: the first of each group, then the second of each, and so on."""
    turns: list[list[tuple[str, str]]] = []
    counts: dict[str, int] = {}
    for each in grouped:
        turn = counts.get(each[1], 0)
        counts[each[1]] = turn + 1
        if turn == len(turns):
            turns.append([])
        turns[turn].append(each)
    return [each for turn_ in turns for each in turn_]


def _is_due(count: int, limit: int) -> bool:
    return count >= limit and count % (limit // 4) == 0


def _represents(groups_at: dict[bytes, set[str]], address: bytes, group: str, has_rule: bool) -> bool:
    """Report whether a name is the first of its group at an address. That one keeps the address known."""
    groups = groups_at.setdefault(address, set())
    if group in groups or not (has_rule or len(groups) < _MAX_OTHER_NAMES):
        return False
    groups.add(group)
    return True
