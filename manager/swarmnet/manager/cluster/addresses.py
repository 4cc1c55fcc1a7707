"""Gives Raft the other managers' addresses, from the replicated state and from `swarmnet swarm reconnect`."""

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
_CALL_TIMEOUT_S: Final = 5.0


class ManagerAddresses(Protocol):
    """The addresses at which Raft's transport dials the other managers."""

    def set_from_state(self, addresses: Mapping[str, str]) -> None: ...
    def add_reported(self, members: Sequence[Member]) -> None: ...


async def follow_addresses(store: Store, addresses: ManagerAddresses) -> None:
    """Pass the managers' addresses from the replicated state to Raft whenever they change. Never returns."""
    with store.subscribe(types.Node) as changes:
        while True:
            managers = (each for each in store.state.all(types.Node) if _address_of(each))
            addresses.set_from_state({each.meta.id: each.address for each in managers})
            while (events := await changes.next()) is not None:
                if any(_address_of(each.old) != _address_of(each.new) for each in events):
                    break


def _address_of(node: object) -> str:
    """Return a manager's address, or an empty string for a worker."""
    return node.address if isinstance(node, types.Node) and node.role == types.ROLE_MANAGER else ""


async def reconnect(
    known: ManagerAddresses, identity: Identity, own_address: str, addresses: Sequence[str]
) -> list[str]:
    """Ask the managers at these addresses for all managers' addresses, and pass those to Raft.

    Return the addresses that answered. Raise InvalidArgument for an invalid address or this manager's own,
    and the first address's error if none answered.
    """
    if not 0 < len(addresses) <= MAX_ADDRESSES:
        raise InvalidArgument(
            f"{len(addresses)} addresses of managers were given",
            hint=f"Give one to {MAX_ADDRESSES}: `swarmnet swarm reconnect HOST[:PORT]...`.",
        )
    targets = list(dict.fromkeys(hostport.with_port(each, MANAGER_PORT) for each in addresses))
    if own_address in targets:
        raise _own_address_error(own_address)
    answers = await asyncio.gather(*(_locate_members(each, identity) for each in targets))
    answered = {
        address: each for address, each in zip(targets, answers, strict=True) if isinstance(each, list)
    }
    if not answered and isinstance(answers[0], SwarmnetError):
        raise answers[0]
    for members in answered.values():
        known.add_reported(members)
    return list(answered)


async def _locate_members(address: str, identity: Identity) -> list[Member] | SwarmnetError:
    """Return the members as the manager at `address` knows them, or the error of the call.

    That manager is also listed at `address`, because it may not have noticed its own address change yet.
    """
    async with node_channel(identity, address) as channel:
        call = raft_pb2_grpc.RaftStub(channel).Locate(raft_pb2.RaftLocateRequest(), timeout=_CALL_TIMEOUT_S)
        try:
            answer = await await_response(call, address)
        except SwarmnetError as error:
            return error
    if answer.node_id == identity.node_id:
        return _own_address_error(address)
    members = from_messages(answer.members)
    return [*members, *(each.seen_at(address) for each in members if each.node_id == answer.node_id)]


def _own_address_error(address: str) -> InvalidArgument:
    return InvalidArgument(
        f"{address} is this manager itself", hint="Give the addresses of the other managers."
    )
