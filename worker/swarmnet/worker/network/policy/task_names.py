"""The names that one task has resolved, in any egress mode, shared by the DNS thread and the enforcer.

Their journal is a file of JSON lines: the task's policy and link, then one line for each name and address.
With it a restarted worker admits DNS answers before it has an assignment.
"""

import json
import threading
from collections.abc import Collection, Container, Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from json.encoder import encode_basestring_ascii as quote
from pathlib import Path
from typing import Final

import structlog

from swarmnet.core.network.rules.egress_elements import EgressPolicy, Link
from swarmnet.core.network.rules.policy import Mode
from swarmnet.core.network.rules.resolved_names import Pair, ResolvedNames
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.netlink.netlink import address_text

log = structlog.get_logger()

_MAX_EVICTED_LINES: Final = 16384
"""How many evicted pairs may stay in the journal of a task without a policy. A restart evicts them again."""


class TaskNames:
    """A task's resolved names, policy and link. All but `add` need the sandbox's lock."""

    def __init__(self, journal: Path) -> None:
        self._journal = journal
        self.policy: EgressPolicy | None = None
        self.link = Link("", ())
        self._lock = threading.Lock()
        self._names = ResolvedNames()
        self._new: list[tuple[str, list[bytes]]] = []
        self._unsaved: list[Pair] | None = None
        """The pairs that were taken but are not in the journal. None if the journal must be written anew."""
        self._has_journal, self._evicted_lines = False, 0

    @staticmethod
    def load(journal: Path) -> TaskNames:
        """Read a journal. Raise OSError, ValueError or TypeError."""
        first, *lines = journal.read_bytes().splitlines()
        policy, (link, *addresses) = json.loads(first)
        names = TaskNames(journal)
        names._has_journal = True
        if policy is not None:
            service, mode, rules, hosts, *service_id = policy
            names.policy = EgressPolicy(service, Mode(mode), tuple(rules), tuple(hosts), *service_id)
        names.link = Link(link, *map(tuple, addresses))
        for line in lines:
            with suppress(ValueError):  # a full disk cut it short
                name, address = json.loads(line)
                names._names.add(name, [ip_address(address).packed])
        return names

    def add(self, name: str, addresses: Sequence[bytes]) -> int:
        """Note a DNS answer. If it has a new address, return the number of answers that wait to be taken."""
        with self._lock:
            if new := self._names.add(name, addresses):
                self._new.append((name, new))
                return len(self._new)
        return 0

    @property
    def needs_trim(self) -> bool:
        return self._names.needs_trim

    def take_new(self) -> list[Pair]:
        """Return the pairs that were added since the last call."""
        with self._lock:
            new, self._new = self._new, []
        pairs = [(name, address) for name, addresses in new for address in addresses]
        if self._unsaved is not None:
            self._unsaved += pairs
        return pairs

    def pairs(self) -> list[Pair]:
        with self._lock:
            return self._names.pairs()

    def touch(self, pairs: Iterable[Pair]) -> None:
        with self._lock:
            for each in pairs:
                self._names.touch(*each)

    def trim(self, patterns: Collection[str], in_use: Container[bytes]) -> list[Pair]:
        """Evict pairs as `ResolvedNames.trim` does, and return them."""
        with self._lock:
            evicted = self._names.trim(patterns, in_use)
            if gone := set(evicted) if self._new else None:
                self._new = [(name, [e for e in new if (name, e) not in gone]) for name, new in self._new]
        self._evicted_lines += len(evicted)
        if self.policy is not None or self._evicted_lines > _MAX_EVICTED_LINES:
            self._unsaved = None
        return evicted

    def configure(self, policy: EgressPolicy | None, link: Link) -> None:
        """Note and save the task's policy and link."""
        self.policy, self.link, self._unsaved = policy, link, None
        self.save()

    def save(self) -> None:
        """Bring the journal up to date. Only a restart depends on it."""
        unsaved, self._unsaved = self._unsaved, None
        try:
            if unsaved is None:
                if not ((pairs := self.pairs()) or self.policy or self._has_journal):
                    return
                self._journal.parent.mkdir(parents=True, exist_ok=True)
                header = json.dumps((self.policy, self.link)).encode() + b"\n"
                replace_file(self._journal, header + _lines(pairs), durable=False)
                self._evicted_lines = 0
            elif unsaved:
                with self._journal.open("ab") as file:
                    file.write(_lines(unsaved))
        except OSError as error:
            log.warning("failed to save a task's egress state", reason=str(error))
        else:
            self._unsaved, self._has_journal = [], True

    def delete(self) -> None:
        with suppress(OSError):
            self._journal.unlink()


def _lines(pairs: Iterable[Pair]) -> bytes:
    return "".join([f'[{quote(name)}, "{address_text(address)}"]\n' for name, address in pairs]).encode()
