"""The addresses of this manager's Raft peers, for the transport (wire.py).

Known addresses are saved in a file. The log has only the addresses that managers joined with, and the state
may be outdated after a restart, so both may point to hosts where no manager is left.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final, TypeAlias

import structlog

from swarmnet.host.background_writer import BackgroundWriter
from swarmnet.host.files import replace_file
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.transport.known_addresses import KnownAddresses
from swarmnet.manager.raft.transport.wire import Wire

log = structlog.get_logger()

_FILE: Final = "managers.json"
_Known: TypeAlias = tuple[Member, ...]


class ManagerAddresses:
    """Keeps the transport and the address file up to date with the peers' addresses. Event loop only.

    `members` has all managers, including this one, by node ID and at their most likely addresses.
    """

    def __init__(self, directory: Path, wire: Wire, logged: Mapping[str, Member]) -> None:
        path = directory / _FILE
        self._wire = wire
        self._known_addresses = KnownAddresses(wire.me, _load(path))
        self._logged = logged
        self._presumed_members: Mapping[str, Member] = {}
        self._writer = BackgroundWriter[_Known](partial(_save, path), ())
        self.members: Mapping[str, Member] = self._best(logged)

    def view(self, members: Mapping[str, Member], presumed_members: Mapping[str, Member]) -> None:
        """Set the members according to the log, and the presumed members."""
        self._logged, self._presumed_members = members, presumed_members
        self._publish()

    def say(self, member: Member) -> None:
        """Record the address that an authenticated manager has announced."""
        self._known_addresses.say(member)
        self._publish()

    def move(self, me: Member) -> None:
        """Change this manager's own address and announce it to the peers."""
        self._wire.thread.post(partial(self._wire.move, me))
        self.say(me)

    def agree(self, addresses: Mapping[str, str]) -> None:
        """Set the managers' API addresses (host:port by node ID) from the replicated state."""
        self._known_addresses.agree(addresses)
        self._publish()

    def hear(self, members: Iterable[Member]) -> None:
        """Add possible addresses of managers that a peer or an operator reports."""
        if self._known_addresses.hear(members):
            self._publish()

    def initialize_wire(self) -> None:
        """Give the transport its initial peers. Call this on the Raft thread, before any update."""
        self._wire.set_managers(*self._peer_addresses())

    async def close(self) -> None:
        await self._writer.close()

    def _publish(self) -> None:
        self.members = self._best(self._logged)
        managers, elsewhere = self._peer_addresses()
        self._wire.thread.post(partial(self._wire.set_managers, managers, elsewhere))
        self._writer.keep((*managers.values(), *chain.from_iterable(elsewhere.values())))

    def _peer_addresses(self) -> tuple[dict[str, Member], dict[str, tuple[Member, ...]]]:
        """Return the best address and the alternative addresses of each member and presumed member."""
        logged = {**self._presumed_members, **self._logged}
        return self._best(logged), {id_: self._known_addresses.others(each) for id_, each in logged.items()}

    def _best(self, logged: Mapping[str, Member]) -> dict[str, Member]:
        return {node_id: self._known_addresses.best(each) for node_id, each in logged.items()}


def _load(path: Path) -> list[Member]:
    """Load the saved addresses. Return none if the file is missing or invalid."""
    try:
        return [Member(*map(str, each)) for each in json.loads(path.read_bytes())]
    except FileNotFoundError:
        return []
    except (ValueError, TypeError, OSError) as error:
        log.warning("cannot load the saved manager addresses", file=str(path), error=str(error))
        return []


def _save(path: Path, known: _Known) -> None:
    rows = [(each.node_id, each.address, each.raft_address) for each in known]
    replace_file(path, json.dumps(rows).encode())
