"""How far this node has come with each key, across restarts of the worker and of the host.

The nonces of an SA are made of its sequence numbers (RFC 4106, section 3.1), so no number may be sent twice
under one key; and none may be received twice (RFC 4303, section 3.4.3). But SAs are made anew: the node left
the network and came back, somebody flushed the kernel's tables, the host restarted. So the ledger keeps, for
every key that an SA was made of, after which number the next SA of that key has to begin:

    taken away by us    after what the kernel had counted; the other end follows
    gone by itself      nobody knows how far it had come. An outbound one begins far out, at a random number
                        where no SA comes by itself; the other end cannot follow, as only half of the number
                        is on the wire. So the key is `lost`: the node asks for a rotation, and until then
                        nothing gets through
    put back            the ledger is from a backup, or the host from a snapshot. It may be older than the
                        key, and was perhaps put back there before. So it is for all keys that there are, and
                        for inbound SAs, too: they would take once more what was recorded since

    forgotten           of very many keys that have ended some are dropped. One of these that comes back is
                        taken for one that is gone by itself

By fingerprint: no key is in it. The file `home` beside it knows a copy (libc.birth). A host that was put back
as a whole hears it from the managers, who know the highest `number` of the ledger.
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
"""Stands in place of a scope for what is about the ledger itself."""
_MARGIN: Final = 1 << 20
"""Packets that may have left between the kernel's count and the end of the SA."""
_FAR: Final = 1 << 62
"""Further than a key ever comes, and as many numbers again are left behind the random one."""
_PUT_BACK: Final = b"put back"
"""The content of `home` on a host that was put back: no place has that name."""
_MOST: Final = 20_000
"""Keys that have ended and are remembered, with 60 bytes each. Networks that come and go leave them behind,
and so does a peer that has another pair key all the time."""
_FOLLOWED: Final = 1 << 32
"""A new SA at the other end takes every number below this for what it is."""


class Count(NamedTuple):
    """The last sequence numbers of an SA: an outbound one has only sent, an inbound one only received."""

    sent: int = 0
    received: int = 0


@dataclass(slots=True)
class _Use:
    """`begin`: the number after which the next SA begins; while one is `open`, this one began there."""

    begin: int = 0
    open: bool = False
    lost: bool = False


class Ledger:
    """Scope, epoch, fingerprint -> how far its key was used. Kept in one file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._uses: dict[str, dict[int, dict[str, _Use]]] = _load(path)
        own = self._uses.pop(_OWN, {0: {}})
        notes = own[0]
        self._forgotten = {scope: use.begin for scope, use in own.get(1, {}).items()}
        """The last epoch of each scope of which keys are forgotten."""
        self.number = notes.pop("", _Use()).begin
        """The number of the ledger's last change that is on disk."""
        made = (each for epochs in self._uses.values() for each in epochs.values())
        self._by_key = {key: use for each in made for key, use in each.items()}
        self._is_copy = _is_copy(path.parent)
        self._doubted = {} if self._is_copy else {scope: use.begin for scope, use in notes.items()}
        """The last epoch of each scope whose keys may have been used further than this ledger knows."""
        if self._is_copy:
            self._forget_ends()

    def begin(self, sas: Iterable[Sa]) -> dict[str, int]:
        """Fingerprint -> the number after which each SA has to begin; on disk before the SAs are made."""
        begins, sas = {}, tuple(sas)
        if self._is_copy:
            self._doubt((sa.scope, sa.epoch) for sa in sas)
        for sa in sas:
            uses = self._uses.setdefault(sa.scope, {}).setdefault(sa.epoch, {})
            is_doubted = sa.epoch <= max(each.get(sa.scope, 0) for each in (self._doubted, self._forgotten))
            unheard = _Use(open=is_doubted)
            use = self._by_key[sa.fingerprint] = uses.setdefault(sa.fingerprint, unheard)
            if use.open and (sa.outbound or is_doubted):
                use.begin = _FAR + secrets.randbelow(_FAR)
            use.lost = use.lost or use.open or use.begin >= _FOLLOWED
            use.open = True
            begins[sa.fingerprint] = use.begin
        if begins:
            self._save()
        return begins

    def handle_rollback(self, number: int) -> bool:
        """This host was put back to an earlier moment: nobody knows how far the keys that there are were
        used. Its changes count from `number` on. False if it has heard so before."""
        if number <= self.number:
            return False
        replace_file(self._path.parent / _HOME, _PUT_BACK)
        self._is_copy, self._doubted = True, {}
        self._forget_ends()
        self._save(number)
        return True

    def _forget_ends(self) -> None:
        for use in self._by_key.values():
            use.open = use.lost = True

    def _doubt(self, epochs: Iterable[tuple[str, int]]) -> None:
        """Doubts the epochs that a scope has now, if it is new here: later ones are made after this copy."""
        newest: dict[str, int] = {}
        for scope, epoch in epochs:
            newest[scope] = max(newest.get(scope, 0), epoch)
        self._doubted = newest | self._doubted

    def _trust(self, live: Mapping[str, frozenset[int]]) -> None:
        """No copy any more, once nothing doubtful is in use. What is not here may come back as it was."""
        doubted = self._doubted.items()
        late = {scope: last for scope, last in doubted if min(live.get(scope, ()), default=0) <= last}
        if self._is_copy and self._doubted and late.keys().isdisjoint(live):
            self._is_copy, self._doubted = False, late
            self._save()

    def knows(self, sas: Iterable[Sa]) -> bool:
        """Whether it has to be told of any of them when they go."""
        return any(sa.fingerprint in self._by_key for sa in sas)

    def end(self, counts: Mapping[str, Count]) -> None:
        """These SAs are gone from the kernel, or go next: fingerprint -> how far each had come."""
        known = counts.keys() & self._by_key.keys()
        for key in known:
            use, count = self._by_key[key], counts[key]
            last = count.sent + _MARGIN if count.sent else count.received
            use.begin, use.open = max(use.begin, last), False
        if known:
            self._forget_some()
            self._save()

    def _forget_some(self) -> None:
        """Halves what is remembered of keys that have ended, if it is too much: first of absent networks."""
        if len(self._by_key) <= _MOST:
            return
        ended = {
            (scope, epoch): [key for key, use in made.items() if not use.open]
            for scope, epochs in self._uses.items()
            for epoch, made in epochs.items()
        }
        left = sum(map(len, ended.values()))
        if left <= _MOST:
            return
        for scope, epoch in sorted(ended, key=lambda at: len(ended[at]) < len(self._uses[at[0]][at[1]])):
            if left <= _MOST // 2:
                break
            left -= len(ended[scope, epoch])
            self._forgotten[scope] = max(self._forgotten.get(scope, 0), epoch)
            for key in ended[scope, epoch]:
                del self._uses[scope][epoch][key], self._by_key[key]
            if not self._uses[scope][epoch]:
                del self._uses[scope][epoch]
            if not self._uses[scope]:
                del self._uses[scope]

    def lost(self, sa: Sa) -> bool:
        """Whether the two ends of this one's key do not go on where they stopped."""
        use = self._by_key.get(sa.fingerprint)
        return use is not None and use.lost

    def forget(self, live: Mapping[str, frozenset[int]]) -> None:
        """Drop the epochs that are over: of each scope in `live`, those older than its oldest live epoch."""
        if self._is_copy:  # its SAs may be there already, from before a restart
            here = live.keys() & self._uses.keys()
            self._doubt((scope, epoch) for scope in here for epoch in live[scope])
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
            if numbers and min(numbers) > self._forgotten.get(scope, 0):
                self._forgotten.pop(scope, None)
        if over:
            self._save()
        self._trust(live)

    def erase(self) -> None:
        """Forget all: the node is no longer of the cluster."""
        self._uses.clear()
        self._by_key.clear()
        self._doubted.clear()
        self._forgotten.clear()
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
        own = {"": number} | self._doubted
        content[_OWN] = {
            place: {key: [value, False, False] for key, value in notes.items()}
            for place, notes in enumerate((own, self._forgotten))
        }
        replace_file(self._path, json.dumps(content).encode())
        self.number = number
        if not self._is_copy:
            _settle(self._path.parent)


def _is_copy(folder: Path) -> bool:
    """False for a ledger of release 0.1.0, and on file systems without birth times."""
    try:
        noted = (folder / _HOME).read_text()
    except FileNotFoundError:
        return False
    return noted not in ("", libc.birth(str(folder)))


def _settle(folder: Path) -> None:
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
            f"the ledger of used keys at {path} cannot be read: {error}",
            hint="Delete the file, then run `swarmnet key rotate`, so that no key is used twice.",
        ) from error
