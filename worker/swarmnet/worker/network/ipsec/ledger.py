"""The ledger of used keys: each key's ESP sequence number, kept across restarts of the worker and the host.

An SA's nonces derive from its sequence numbers (RFC 4106, section 3.1), so none may be sent twice under one
key, and none may be accepted twice (RFC 4303, section 3.4.3). But SAs are recreated when a node rejoins a
network, after a flush and after a reboot. So the ledger records where the next SA of each key must start,
depending on how the last one ended:

    deleted by the worker   after the kernel's last count; the peer follows
    vanished                the count is unknown. An outbound SA starts at a random, unreachably high number.
                            The peer cannot follow, because only half of the number is on the wire. The key is
                            `lost`: the node requests a rotation, and no traffic passes until then
    rolled back             the ledger is from a backup, or the host from a snapshot, and may predate the key.
                            All current keys count as vanished, and inbound SAs jump too, because they would
                            accept replays of packets recorded since
    evicted                 when there are too many ended keys, some are dropped and then count as vanished

The ledger holds fingerprints, never keys. The file `home` beside it detects a copied directory (libc.birth).
A host restored as a whole is notified by the managers, which know the ledger's highest `number`.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from swarmnet.core.errors import Internal
from swarmnet.core.network.datapath.xfrm import Sa
from swarmnet.host.system import libc
from swarmnet.host.system.files import replace_file

_HOME: Final = "home"
_OWN: Final = ""
"""The pseudo-scope under which the ledger stores its own metadata."""
_MARGIN: Final = 1 << 20
"""An allowance for packets sent between reading an SA's counter and deleting it."""
_FAR: Final = 1 << 62
"""A sequence number that no key reaches in normal use. As many numbers remain after the random start."""
_ROLLED_BACK: Final = b"put back"
"""The content of `home` after a rollback. It matches no directory's birth time."""
_MAX_ENDED_KEYS: Final = 20_000
"""The most ended keys to remember, at 60 bytes each. Removed networks leave them behind, and so does a peer
that keeps changing its pair key."""
_FOLLOWED: Final = 1 << 32
"""A new SA at the peer correctly interprets every sequence number below this."""


class Count(NamedTuple):
    """The last sequence numbers of an SA: `sent` for an outbound one, `received` for an inbound one."""

    sent: int = 0
    received: int = 0


@dataclass(slots=True)
class _Use:
    """The usage record of one ESP key.

    Its next SA starts after sequence number `begin`. `open` means that an SA with the key may be in the
    kernel.
    """

    begin: int = 0
    open: bool = False
    lost: bool = False


class Ledger:
    """The ESP sequence numbers used with each key, kept in one file by scope, epoch and key fingerprint."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._uses: dict[str, dict[int, dict[str, _Use]]] = _load(path)
        own = self._uses.pop(_OWN, {0: {}})
        notes = own[0]
        self._evicted = {scope: use.begin for scope, use in own.get(1, {}).items()}
        """The newest epoch of each scope from which keys were evicted."""
        self.number = notes.pop("", _Use()).begin
        """The sequence number of the ledger's last saved change."""
        made = (each for epochs in self._uses.values() for each in epochs.values())
        self._by_key = {key: use for each in made for key, use in each.items()}
        self._is_copy = _is_copy(path.parent)
        self._distrusted = {} if self._is_copy else {scope: use.begin for scope, use in notes.items()}
        """The newest epoch of each scope whose keys may have been used beyond what this ledger records."""
        if self._is_copy:
            self._mark_all_lost()

    def begin(self, sas: Iterable[Sa]) -> dict[str, int]:
        """Record that SAs are about to be installed. Return the sequence number to start after, by
        fingerprint."""
        begins, sas = {}, tuple(sas)
        if self._is_copy:
            self._distrust((sa.scope, sa.epoch) for sa in sas)
        for sa in sas:
            uses = self._uses.setdefault(sa.scope, {}).setdefault(sa.epoch, {})
            is_distrusted = sa.epoch <= max(
                each.get(sa.scope, 0) for each in (self._distrusted, self._evicted)
            )
            unknown = _Use(open=is_distrusted)
            use = self._by_key[sa.fingerprint] = uses.setdefault(sa.fingerprint, unknown)
            if use.open and (sa.outbound or is_distrusted):
                use.begin = _FAR + secrets.randbelow(_FAR)
            use.lost = use.lost or use.open or use.begin >= _FOLLOWED
            use.open = True
            begins[sa.fingerprint] = use.begin
        if begins:
            self._save()
        return begins

    def handle_rollback(self, number: int) -> bool:
        """Mark the ESP sequence numbers of all current keys as unknown, after a restore from a snapshot.

        The ledger's change counter continues from `number`. Return False if this rollback was already
        handled.
        """
        if number <= self.number:
            return False
        replace_file(self._path.parent / _HOME, _ROLLED_BACK)
        self._is_copy, self._distrusted = True, {}
        self._mark_all_lost()
        self._save(number)
        return True

    def _mark_all_lost(self) -> None:
        for use in self._by_key.values():
            use.open = use.lost = True

    def _distrust(self, epochs: Iterable[tuple[str, int]]) -> None:
        """After a rollback, mark each scope's key epochs as possibly used, up to its first current one."""
        newest: dict[str, int] = {}
        for scope, epoch in epochs:
            newest[scope] = max(newest.get(scope, 0), epoch)
        self._distrusted = newest | self._distrusted

    def _trust(self, live: Mapping[str, frozenset[int]]) -> None:
        """End the rollback state once no live network uses a key epoch that may predate the rollback.

        Scopes that are not in `live` stay distrusted.
        """
        distrusted = self._distrusted.items()
        late = {scope: last for scope, last in distrusted if min(live.get(scope, ()), default=0) <= last}
        if self._is_copy and self._distrusted and late.keys().isdisjoint(live):
            self._is_copy, self._distrusted = False, late
            self._save()

    def knows(self, sas: Iterable[Sa]) -> bool:
        """Report whether the ledger has a record of any of these SAs."""
        return any(sa.fingerprint in self._by_key for sa in sas)

    def end(self, counts: Mapping[str, Count]) -> None:
        """Record the final sequence numbers, by fingerprint, of SAs that were or are about to be deleted."""
        known = counts.keys() & self._by_key.keys()
        for key in known:
            use, count = self._by_key[key], counts[key]
            last = count.sent + _MARGIN if count.sent else count.received
            use.begin, use.open = max(use.begin, last), False
        if known:
            self._evict()
            self._save()

    def _evict(self) -> None:
        """If too many keys have no SA, evict their records to half the limit, unused epochs first."""
        if len(self._by_key) <= _MAX_ENDED_KEYS:
            return
        ended = {
            (scope, epoch): [key for key, use in made.items() if not use.open]
            for scope, epochs in self._uses.items()
            for epoch, made in epochs.items()
        }
        left = sum(map(len, ended.values()))
        if left <= _MAX_ENDED_KEYS:
            return
        for scope, epoch in sorted(ended, key=lambda at: len(ended[at]) < len(self._uses[at[0]][at[1]])):
            if left <= _MAX_ENDED_KEYS // 2:
                break
            left -= len(ended[scope, epoch])
            self._evicted[scope] = max(self._evicted.get(scope, 0), epoch)
            for key in ended[scope, epoch]:
                del self._uses[scope][epoch][key], self._by_key[key]
            if not self._uses[scope][epoch]:
                del self._uses[scope][epoch]
            if not self._uses[scope]:
                del self._uses[scope]

    def lost(self, sa: Sa) -> bool:
        """Report whether this SA's key must be rotated because its last sequence number is unknown."""
        use = self._by_key.get(sa.fingerprint)
        return use is not None and use.lost

    def forget(self, live: Mapping[str, frozenset[int]]) -> None:
        """Drop the sequence number records of key epochs older than their scope's oldest epoch in `live`."""
        if self._is_copy:  # its SAs may already exist from before a restart
            here = live.keys() & self._uses.keys()
            self._distrust((scope, epoch) for scope in here for epoch in live[scope])
        over = [
            (scope, epoch)
            for scope, numbers in live.items()
            if numbers
            for epoch in self._uses.get(scope, {})
            if epoch < min(numbers)
        ]
        for scope, epoch in over:
            for key in self._uses[scope].pop(epoch):
                del self._by_key[key]
        for scope, numbers in live.items():
            if numbers and min(numbers) > self._evicted.get(scope, 0):
                self._evicted.pop(scope, None)
        if over:
            self._save()
        self._trust(live)

    def erase(self) -> None:
        """Delete the ledger, for a node that has left the cluster."""
        self._uses.clear()
        self._by_key.clear()
        self._distrusted.clear()
        self._evicted.clear()
        self.number = 0
        for path in (self._path, self._path.with_name(_HOME)):
            path.unlink(missing_ok=True)

    def _save(self, number: int = 0) -> None:
        number = max(number, self.number + 1)
        content = {
            scope: {
                epoch: {key: [use.begin, use.open, use.lost] for key, use in made.items()}
                for epoch, made in epochs.items()
            }
            for scope, epochs in self._uses.items()
        }
        own = {"": number} | self._distrusted
        content[_OWN] = {
            place: {key: [value, False, False] for key, value in notes.items()}
            for place, notes in enumerate((own, self._evicted))
        }
        replace_file(self._path, json.dumps(content).encode())
        self.number = number
        if not self._is_copy:
            _record_home(self._path.parent)


def _is_copy(folder: Path) -> bool:
    """Report whether the ledger's directory is a copy. False for 0.1.0 ledgers or without birth times."""
    try:
        noted = (folder / _HOME).read_text()
    except FileNotFoundError:
        return False
    return noted not in ("", libc.birth(str(folder)))


def _record_home(folder: Path) -> None:
    if not (home := folder / _HOME).exists() or home.read_text() != libc.birth(str(folder)):
        replace_file(home, libc.birth(str(folder)).encode())


def _load(path: Path) -> dict[str, dict[int, dict[str, _Use]]]:
    if not path.exists():
        return {}
    try:
        stored: dict[str, Any] = json.loads(path.read_text())
        return {
            scope: {
                int(epoch): {
                    str(key): _Use(int(begin), *map(bool, how)) for key, (begin, *how) in uses.items()
                }
                for epoch, uses in epochs.items()
            }
            for scope, epochs in stored.items()
        }
    except (ValueError, AttributeError, TypeError) as error:
        raise Internal(
            f"cannot read the ledger of used keys at {path}: {error}",
            hint="Delete the file, then run `swarmnet key rotate`, so that no key is used twice.",
        ) from error
