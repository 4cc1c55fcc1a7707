"""Where this worker's managers are, kept on disk so that a restart finds them. Nothing here is secret."""

from __future__ import annotations

import json
import random
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from swarmnet.api.v1.dispatcher_pb2 import ManagerAddress
from swarmnet.core.errors import Internal
from swarmnet.host.system.files import replace_file

_FILE: Final = "managers.json"
_UNKNOWN: Final = "unknown "
_EARLIER: Final = "earlier "
MAX_EARLIER: Final = 256
"""Addresses at which managers were before, or may be by what an operator says. More than a swarm's managers
ever have; there is a limit because all are asked at once when none of the present ones answers."""


class Managers:
    """Addresses (host:port) by node id, and where managers were before: one that moves while this host is off
    may be back there, or another manager may have its address."""

    def __init__(self, state_dir: Path, rng: random.Random) -> None:
        self._path = state_dir / _FILE
        self._rng = rng
        self._known: dict[str, str] = {}
        self._earlier: tuple[str, ...] = ()

    @property
    def record(self) -> Mapping[str, str]:
        """All that is kept, as it is now."""
        return self._known | {f"{_EARLIER}{number}": each for number, each in enumerate(self._earlier)}

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses of the managers, as this node was told last."""
        return tuple(sorted(self._known.values()))

    @property
    def are_kept(self) -> bool:
        """Whether this host was told of managers, and has not left their swarm."""
        return self._path.exists()

    def load(self) -> None:
        """Internal when the file is damaged."""
        if not self._path.exists():
            return
        try:
            read = {str(key): str(address) for key, address in json.loads(self._path.read_bytes()).items()}
        except (ValueError, AttributeError) as error:
            raise Internal(
                f"{self._path} is damaged: it has the addresses of managers",
                hint="Remove it, start swarmnet-worker, and tell it the address of any manager: "
                "`swarmnet swarm reconnect HOST`. Its tasks run on.",
            ) from error
        self._known = {key: address for key, address in read.items() if not key.startswith(_EARLIER)}
        self._earlier = tuple(address for key, address in read.items() if key.startswith(_EARLIER))

    def replace(self, managers: Iterable[ManagerAddress]) -> bool:
        """Whether that was news. An empty list is never believed: there would be no way back."""
        fresh = {each.node_id: each.address for each in managers}
        if not fresh or fresh == self._known:
            return False
        before, self._known = self._known, fresh
        self.remember(before.values())
        return True

    def replace_addresses(self, addresses: Iterable[str]) -> None:
        """Takes the addresses that are known from joining, before any manager has said who is who."""
        self._known = {f"{_UNKNOWN}{number}": each for number, each in enumerate(addresses)}

    def remember(self, addresses: Iterable[str]) -> None:
        """Look for managers there as well, when there are none where they should be."""
        each_once = dict.fromkeys((*addresses, *self._earlier))
        current = frozenset(self._known.values())
        self._earlier = tuple(each for each in each_once if each and each not in current)[:MAX_EARLIER]

    def node_id_at(self, address: str) -> str:
        """Empty when it is not known."""
        found = (node_id for node_id, each in self._known.items() if each == address)
        return next((each for each in found if not each.startswith(_UNKNOWN)), "")

    def save(self) -> None:
        """Blocks until it is on disk."""
        replace_file(self._path, json.dumps(self.record).encode())

    def erase(self) -> None:
        self._path.unlink(missing_ok=True)

    def to_ask(self) -> list[str]:
        """host:port of all of them, for a call that any manager answers."""
        return [each.address for each in self.order("")]

    def order(self, last: str) -> list[ManagerAddress]:
        """All of them, shuffled so that workers spread, the one tried last at the end; then where they were
        before, the newest first."""
        known = [ManagerAddress(node_id=node_id, address=each) for node_id, each in self._known.items()]
        self._rng.shuffle(known)
        known.sort(key=lambda each: each.address == last)
        return known + [ManagerAddress(address=each) for each in self._earlier]
