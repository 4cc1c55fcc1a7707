"""The addresses of this worker's managers, saved on disk for restarts. They are not secret."""

import json
import random
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

from swarmnet.api.v1.dispatcher_pb2 import ManagerAddress
from swarmnet.api.v1.local_pb2 import LocalInfo
from swarmnet.core.errors import Internal
from swarmnet.core.text import hostport
from swarmnet.host.system.files import replace_file

_FILE: Final = "managers.json"
_UNKNOWN: Final = "unknown "
_EARLIER: Final = "earlier "
MAX_EARLIER: Final = 256
"""The limit on former and operator-supplied addresses. All are tried concurrently if no manager answers."""


class KnownManagers:
    """The managers' current addresses (host:port) by node id, and their former addresses.

    Former addresses are kept because a manager may return to one, or another manager may take it over, while
    this host is off.
    """

    def __init__(self, state_dir: Path, rng: random.Random) -> None:
        self._path = state_dir / _FILE
        self._rng = rng
        self._known: dict[str, str] = {}
        self._earlier: tuple[str, ...] = ()
        self._local = LocalInfo()

    @property
    def record(self) -> Mapping[str, str]:
        """The managers' current and former addresses, as the mapping that is saved to disk."""
        return self._known | {f"{_EARLIER}{number}": each for number, each in enumerate(self._earlier)}

    @property
    def addresses(self) -> tuple[str, ...]:
        """The managers' current addresses, sorted."""
        return tuple(sorted(self._known.values()))

    @property
    def are_saved(self) -> bool:
        """True if the managers' addresses are saved on disk: the host has joined a swarm and not left it."""
        return self._path.exists()

    def load(self) -> None:
        """Read the saved addresses, if any. Raise Internal if the file is damaged."""
        if not self._path.exists():
            return
        try:
            read = {str(key): str(address) for key, address in json.loads(self._path.read_bytes()).items()}
        except (ValueError, AttributeError) as error:
            raise Internal(
                f"{self._path} is damaged: cannot read the addresses of the managers",
                hint="Remove it, start swarmnet-worker, and run `swarmnet swarm reconnect HOST` with the "
                "address of any manager. Tasks keep running.",
            ) from error
        self._known = {key: address for key, address in read.items() if not key.startswith(_EARLIER)}
        self._earlier = tuple(address for key, address in read.items() if key.startswith(_EARLIER))

    def replace(self, managers: Iterable[ManagerAddress]) -> bool:
        """Replace the current addresses and report whether they changed.

        An empty list is ignored, because the worker could then never reconnect.
        """
        fresh = {each.node_id: each.address for each in managers}
        if not fresh or fresh == self._known:
            return False
        before, self._known = self._known, fresh
        self.remember(before.values())
        return True

    def replace_addresses(self, addresses: Iterable[str]) -> None:
        """Set the addresses known from joining, whose node ids are not known yet."""
        self._known = {f"{_UNKNOWN}{number}": each for number, each in enumerate(addresses)}

    def remember(self, addresses: Iterable[str]) -> None:
        """Add fallback addresses, which are tried after the current ones."""
        unique = dict.fromkeys((*addresses, *self._earlier))
        current = frozenset(self._known.values())
        self._earlier = tuple(each for each in unique if each and each not in current)[:MAX_EARLIER]

    def set_local(self, manager: LocalInfo) -> None:
        """Record the status of this host's manager daemon, which may belong to another swarm or to none."""
        self._local = manager

    def is_any_at(self, own_addresses: Collection[str]) -> bool:
        """Report whether a current manager has one of this host's IP addresses, or was last seen here."""
        hosts = map(hostport.host_of, self._known.values())
        return self._local.node_id in self._known or any(each in own_addresses for each in hosts)

    def _routes_to(self, node_id: str) -> list[str]:
        """Return a manager's addresses. This host's is tried first at one that needs no network."""
        address, own = self._known[node_id], self._local
        if own.local_address in ("", address):
            return [address]
        advertised = hostport.join(own.advertised, hostport.split(own.local_address, 0)[1])
        is_local = address == advertised if node_id.startswith(_UNKNOWN) else node_id == own.node_id
        return [own.local_address, address] if is_local else [address]

    def node_id_at(self, address: str) -> str:
        """Return the id of the manager at an address, or an empty string if it is unknown."""
        found = (node_id for node_id in self._known if address in self._routes_to(node_id))
        return next((each for each in found if not each.startswith(_UNKNOWN)), "")

    def save(self) -> None:
        """Write the addresses to disk, blocking until they are durable."""
        replace_file(self._path, json.dumps(self.record).encode())

    def erase(self) -> None:
        self._path.unlink(missing_ok=True)

    def addresses_to_try(self) -> list[str]:
        """Return all addresses in the order in which to try them, for a call that any manager can answer."""
        return [each.address for each in self.order("")]

    def order(self, last: str) -> list[ManagerAddress]:
        """Return the current managers in random order with `last` at the end, then former addresses, newest
        first.

        The random order spreads workers over the managers.
        """
        node_ids = list(self._known)
        self._rng.shuffle(node_ids)
        node_ids.sort(key=lambda each: last in self._routes_to(each))
        known = [
            ManagerAddress(node_id=id_, address=each) for id_ in node_ids for each in self._routes_to(id_)
        ]
        return known + [ManagerAddress(address=each) for each in self._earlier]
