"""The Raft gRPC service on the managers' port. It can be served before this manager is in a swarm."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Protocol, TypeAlias

import grpc.aio

from swarmnet.api.v1 import raft_pb2 as raft
from swarmnet.api.v1 import raft_pb2_grpc
from swarmnet.core.errors import InvalidArgument, PermissionDenied, Unavailable
from swarmnet.manager.identity import CallerRole, current_caller
from swarmnet.manager.raft.member import Joined, Member, end_message, member_of, to_proto

Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]


class RaftParticipant(Protocol):
    """The operations of the local Raft node that the gRPC service needs."""

    @property
    def node_id(self) -> str: ...
    @property
    def members(self) -> Mapping[str, Member]: ...

    async def admit(self, member: Member) -> Joined:
        """Add a reachable member. Return once the change is appended, before it is committed."""

    async def remove_member(self, node_id: str) -> None: ...


class RaftService(raft_pb2_grpc.RaftServicer):
    """Serves Join, Leave and Locate from `node`, and returns UNAVAILABLE until that is set.

    The leader calls `may_join` with a node's ID and version before adding it; it raises to reject the node.
    """

    def __init__(self, may_join: Callable[[str, int], Awaitable[None]]) -> None:
        self.participant: RaftParticipant | None = None
        self._may_join = may_join

    async def Join(self, request: raft.RaftJoinRequest, context: Context) -> raft.RaftJoinResponse:
        participant = self._require_node()
        self._check_self(request.member.node_id)
        if not request.member.address or not request.member.raft_address:
            raise InvalidArgument(
                "a joining manager needs an API address and a Raft address",
                hint="Start it with --advertise-addr.",
            )
        await self._may_join(request.member.node_id, request.cluster_version)
        joined = await participant.admit(member_of(request.member))
        return raft.RaftJoinResponse(members=to_proto(joined.members), at=end_message(joined.at))

    async def Leave(self, request: raft.RaftLeaveRequest, context: Context) -> raft.RaftLeaveResponse:
        participant = self._require_node()
        self._check_self(request.node_id)
        await participant.remove_member(request.node_id)
        return raft.RaftLeaveResponse()

    async def Locate(self, request: raft.RaftLocateRequest, context: Context) -> raft.RaftLocateResponse:
        node_id, participant = self._calling_manager(), self._require_node()
        if node_id not in participant.members:
            raise PermissionDenied(
                f"node {node_id} is not a manager of this swarm",
                hint="Run `swarmnet status` on that host to see whether it was removed and what to do.",
            )
        return raft.RaftLocateResponse(
            members=to_proto(participant.members.values()), node_id=participant.node_id
        )

    def _require_node(self) -> RaftParticipant:
        if self.participant is None:
            raise Unavailable("this manager is not part of a swarm yet", hint="Try again in a moment.")
        return self.participant

    def _calling_manager(self) -> str:
        caller = current_caller()
        if caller.role is not CallerRole.MANAGER:
            raise PermissionDenied(
                f"a {caller.role.value} cannot call the Raft service", hint="Call from a manager."
            )
        if caller.via:  # former managers reach this service too, and could claim to forward for a member
            raise PermissionDenied(
                "Raft calls cannot be forwarded", hint="Call with the manager's own certificate."
            )
        return caller.node_id

    def _check_self(self, node_id: str) -> None:
        if self._calling_manager() != node_id:
            raise PermissionDenied(
                "a manager can only add or remove itself",
                hint="To remove another manager, run `swarmnet node rm --force NODE`.",
            )
