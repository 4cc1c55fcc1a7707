"""The managers with which this one speaks Raft, and their addresses, for the connections (wire.py).

What is known is kept in a file. The log has the addresses that managers had when they joined, and the state
may be behind when this manager starts again: by then, nobody may be left where they say.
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
    """Event loop only. `members` are all managers by node id, this one among them, where they most likely
    are."""

    def __init__(self, directory: Path, wire: Wire, logged: Mapping[str, Member]) -> None:
        path = directory / _FILE
        self._wire = wire
        self._known_addresses = KnownAddresses(wire.me, _load(path))
        self._logged = logged
        self._presumed_members: Mapping[str, Member] = {}
        self._writer = BackgroundWriter[_Known](partial(_save, path), ())
        self.members: Mapping[str, Member] = self._best(logged)

    def view(self, members: Mapping[str, Member], presumed_members: Mapping[str, Member]) -> None:
        """Who is there by the log, and who else is to be spoken with."""
        self._logged, self._presumed_members = members, presumed_members
        self._place()

    def say(self, member: Member) -> None:
        """It has shown who it is, and says where."""
        self._known_addresses.say(member)
        self._place()

    def move(self, me: Member) -> None:
        """This manager is elsewhere now."""
        self._wire.thread.post(partial(self._wire.move, me))
        self.say(me)

    def agree(self, addresses: Mapping[str, str]) -> None:
        """The managers' APIs by node id, as the state has them."""
        self._known_addresses.agree(addresses)
        self._place()

    def hear(self, members: Iterable[Member]) -> None:
        """Somebody tells where they may be."""
        if self._known_addresses.hear(members):
            self._place()

    def tell_wire(self) -> None:
        """On the wire's thread, before anything changes here."""
        self._wire.set_managers(*self._spoken_with())

    async def close(self) -> None:
        await self._writer.close()

    def _place(self) -> None:
        self.members = self._best(self._logged)
        managers, elsewhere = self._spoken_with()
        self._wire.thread.post(partial(self._wire.set_managers, managers, elsewhere))
        self._writer.keep((*managers.values(), *chain.from_iterable(elsewhere.values())))

    def _spoken_with(self) -> tuple[dict[str, Member], dict[str, tuple[Member, ...]]]:
        """The addresses of the managers that this one speaks with, and other addresses where they may be."""
        logged = {**self._presumed_members, **self._logged}
        return self._best(logged), {id_: self._known_addresses.others(each) for id_, each in logged.items()}

    def _best(self, logged: Mapping[str, Member]) -> dict[str, Member]:
        return {node_id: self._known_addresses.best(each) for node_id, each in logged.items()}


def _load(path: Path) -> list[Member]:
    """Without the file, or with one that makes no sense, the log and the state have to do."""
    try:
        return [Member(*map(str, each)) for each in json.loads(path.read_bytes())]
    except FileNotFoundError:
        return []
    except (ValueError, TypeError, OSError) as error:
        log.warning("where managers were is not known from before", file=str(path), error=str(error))
        return []


def _save(path: Path, known: _Known) -> None:
    rows = [(each.node_id, each.address, each.raft_address) for each in known]
    replace_file(path, json.dumps(rows).encode())
