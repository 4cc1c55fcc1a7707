"""The addresses of this manager's Raft peers, for the transport (wire.py).

Known addresses are saved in a file. The log has only the addresses that managers joined with, and the state
may be outdated after a restart, so both may point to hosts where no manager is left.
"""

import json
from collections.abc import Iterable, Mapping
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final, TypeAlias

import structlog

from swarmnet.host.aio.background_writer import BackgroundWriter
from swarmnet.host.system.files import replace_file
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.transport.wire import Wire

log = structlog.get_logger()

MAX_REPORTED: Final = 8
"""The number of addresses kept per manager, besides those from the log, the state and its own messages."""
_MAX_MANAGERS: Final = 64
_MAX_ADDRESS: Final = 300
_FILE: Final = "managers.json"
_Known: TypeAlias = tuple[Member, ...]


class KnownAddresses:
    """The candidate addresses of each manager: self-announced, from the state, or reported by others. Pure.

    Any of them may be outdated, and certificates prove who is really at an address, so each is merely worth a
    try. A `logged` argument is a member as the log has it, with its addresses at the time it joined.
    """

    def __init__(self, me: Member, reported: Iterable[Member]) -> None:
        self._me = me
        self._announced: dict[str, Member] = {me.node_id: me}
        self._in_state: dict[str, str] = {}
        self._reported: dict[str, tuple[Member, ...]] = {}
        self.add_reported(reported)

    def announce(self, member: Member) -> None:
        """Record the address at which a manager has proved its identity."""
        if (before := self._announced.get(member.node_id)) not in (None, member):
            self._remember(before)
        self._announced[member.node_id] = member

    def set_from_state(self, addresses: Mapping[str, str]) -> None:
        """Set the managers' API addresses (host:port by node ID) from the replicated state."""
        self._in_state = dict(addresses)

    def add_reported(self, members: Iterable[Member]) -> bool:
        """Add addresses that others report. Return True if any was new."""
        before = self._reported
        self._reported = dict(before)
        for member in members:
            is_known = member.node_id == self._me.node_id or self._announced.get(member.node_id) == member
            if not is_known and len(member.address) + len(member.raft_address) <= _MAX_ADDRESS:
                self._remember(member)
        return self._reported != before

    def best(self, logged: Member) -> Member:
        """Return a manager at its likeliest address: self-announced, else from the state, else `logged`."""
        return self._announced.get(logged.node_id) or self._from_state(logged)

    def others(self, logged: Member) -> tuple[Member, ...]:
        """Return a manager at each of its known addresses other than `best`, the most likely first."""
        addresses = dict.fromkeys((self._from_state(logged), *self._reported.get(logged.node_id, ()), logged))
        addresses.pop(self.best(logged), None)
        return tuple(addresses)

    def _from_state(self, logged: Member) -> Member:
        if (address := self._in_state.get(logged.node_id, logged.address)) == logged.address:
            return logged
        return logged.seen_at(address)

    def _remember(self, member: Member) -> None:
        known = self._reported.pop(member.node_id, ())
        if member not in known:
            known = (member, *known)[:MAX_REPORTED]
        self._reported[member.node_id] = known
        if len(self._reported) > _MAX_MANAGERS:
            del self._reported[next(iter(self._reported))]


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
        """Set the Raft members in the local log, and the presumed members, which only other managers list."""
        self._logged, self._presumed_members = members, presumed_members
        self._publish()

    def announce(self, member: Member) -> None:
        """Record the address that an authenticated manager has announced."""
        self._known_addresses.announce(member)
        self._publish()

    def move(self, me: Member) -> None:
        """Change this manager's own address and announce it to the peers."""
        self._wire.thread.post(partial(self._wire.move, me))
        self.announce(me)

    def set_from_state(self, addresses: Mapping[str, str]) -> None:
        """Set the managers' API addresses (host:port by node ID) from the replicated state."""
        self._known_addresses.set_from_state(addresses)
        self._publish()

    def add_reported(self, members: Iterable[Member]) -> None:
        """Add possible addresses of managers that a peer or an operator reports."""
        if self._known_addresses.add_reported(members):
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
        """Return the best and the alternative addresses of each manager that the log or a peer lists."""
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
