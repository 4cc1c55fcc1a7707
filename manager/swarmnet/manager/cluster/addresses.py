"""Where the other managers are: by the state, which all agree on, and by what an operator says."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final, Protocol

from swarmnet.api.v1 import raft_pb2, raft_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, SwarmnetError
from swarmnet.core.limits import MANAGER_PORT
from swarmnet.core.text import hostport
from swarmnet.host.node.channel import await_response, node_channel
from swarmnet.host.node.identity import Identity
from swarmnet.manager.raft.member import Member, from_messages
from swarmnet.manager.store import Store

MAX_ADDRESSES: Final = 16
_ANSWER_S: Final = 5.0


class ManagerAddresses(Protocol):
    """Where Raft's connections look for managers."""

    def set_from_state(self, addresses: Mapping[str, str]) -> None: ...
    def add_reported(self, members: Sequence[Member]) -> None: ...


async def follow_addresses(store: Store, addresses: ManagerAddresses) -> None:
    """Has Raft look for managers where the state says that they are. Never returns."""
    with store.subscribe(types.Node) as changes:
        while True:
            managers = (each for each in store.state.all(types.Node) if _address_of(each))
            addresses.set_from_state({each.meta.id: each.address for each in managers})
            while (events := await changes.next()) is not None:
                if any(_address_of(each.old) != _address_of(each.new) for each in events):
                    break


def _address_of(node: object) -> str:
    """A manager's address; empty for workers, which change all the time and are passed over."""
    return node.address if isinstance(node, types.Node) and node.role == types.ROLE_MANAGER else ""


async def reconnect(
    known: ManagerAddresses, identity: Identity, own_address: str, addresses: Sequence[str]
) -> list[str]:
    """Ask the managers at these addresses where they all are; returns those at which one answered.

    InvalidArgument for what is no address of another manager; the error of the first address if no manager
    answered.
    """
    if not 0 < len(addresses) <= MAX_ADDRESSES:
        raise InvalidArgument(
            f"{len(addresses)} addresses of managers were given",
            hint=f"Give one to {MAX_ADDRESSES}: `swarmnet swarm reconnect HOST[:PORT]...`.",
        )
    asked = list(dict.fromkeys(hostport.with_port(each, MANAGER_PORT) for each in addresses))
    if own_address in asked:
        raise _is_itself(own_address)
    answers = await asyncio.gather(*(_ask(each, identity) for each in asked))
    answered = {place: each for place, each in zip(asked, answers, strict=True) if isinstance(each, list)}
    if not answered and isinstance(answers[0], SwarmnetError):
        raise answers[0]
    for members in answered.values():
        known.add_reported(members)
    return list(answered)


async def _ask(address: str, identity: Identity) -> list[Member] | SwarmnetError:
    """Where managers are, according to the one at `address`; or why it does not say.

    It counts as being at `address`, whatever it says: it takes a while to see that its host has another
    address.
    """
    async with node_channel(identity, address) as channel:
        asking = raft_pb2_grpc.RaftStub(channel).Locate(raft_pb2.RaftLocateRequest(), timeout=_ANSWER_S)
        try:
            answer = await await_response(asking, address)
        except SwarmnetError as error:
            return error
    if answer.node_id == identity.node_id:
        return _is_itself(address)
    members = from_messages(answer.members)
    return [*members, *(each.seen_at(address) for each in members if each.node_id == answer.node_id)]


def _is_itself(address: str) -> InvalidArgument:
    return InvalidArgument(f"{address} is this manager itself", hint="Say where the other managers are.")
