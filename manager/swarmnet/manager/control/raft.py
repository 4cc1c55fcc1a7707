"""RPCs that report the Raft status and transfer leadership."""

import asyncio
from collections.abc import Mapping
from typing import Final

import grpc.aio
import structlog

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import control_pb2_grpc
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.text.timestamps import duration
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.raft.member import Member
from swarmnet.manager.specs import lookup

log = structlog.get_logger()

_QUERY_TIMEOUT_S: Final = 1.0


class RaftHandlers(HandlerGroup):
    async def GetRaftStatus(
        self, request: control.GetRaftStatusRequest, context: object
    ) -> control.RaftStatus:
        """Return this manager's view of Raft. It works without a leader, so that it helps in an outage."""
        raft = self._context.managers.raft()
        status, sizes = await raft.status(), await raft.sizes()
        matched = dict(status.matched) if status.leads else await self._match_indexes_from_leader()
        if status.leads:
            matched[self._context.node_id] = status.last_index
        hosts = await self._hosts(everywhere=request.disks)
        if status.disk_fault is not None:
            hosts[self._context.node_id].disk_fault = control.DiskFault.Value(
                f"DISK_FAULT_{status.disk_fault.name}"
            )
        members = self._context.managers.members().values()
        return control.RaftStatus(
            node_id=self._context.node_id,
            term=status.term,
            leader_id=status.leader_id or "",
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            last_index=status.last_index,
            last_term=status.last_term,
            snapshot_index=status.snapshot_index,
            snapshot_bytes=sizes.snapshot_bytes,
            journal_bytes=sizes.journal_bytes,
            journal_entries=status.journal_entries,
            members=[self._status_of(each, matched, hosts) for each in members],
        )

    async def _hosts(self, *, everywhere: bool) -> dict[str, control.RaftMemberStatus]:
        """Return the disk space and TLS group of this manager and, if `everywhere`, of those that respond."""
        managers, own = self._context.managers, control.RaftMemberStatus()
        if (disk_space := self._context.disk_space()) is not None:
            own.disk.CopyFrom(
                health.DiskRoom(free_bytes=disk_space.free_bytes, low_bytes=disk_space.low_bytes)
            )
        own.key_exchange = self._context.key_exchange()
        hosts = {self._context.node_id: own}
        if everywhere:
            others = [each for each in managers.members().values() if each.node_id != self._context.node_id]
            # One that is silent in Raft may still answer here, and name its disk as the cause.
            for answer in await asyncio.gather(*map(self._host_of, others)):
                hosts |= answer
        return hosts

    async def _host_of(self, member: Member) -> dict[str, control.RaftMemberStatus]:
        async with self._context.managers.dial(member) as channel:
            stub = control_pb2_grpc.ControlStub(channel)
            try:
                status = await stub.GetRaftStatus(control.GetRaftStatusRequest(), timeout=_QUERY_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                log.debug("failed to query a manager's disk space", error=str(error.details()))
                return {}
        return {each.node_id: each for each in status.members if each.node_id == member.node_id}

    def _status_of(
        self, member: Member, matched: Mapping[str, int], hosts: Mapping[str, control.RaftMemberStatus]
    ) -> control.RaftMemberStatus:
        node = self._store.state.get(types.Node, member.node_id)
        host = hosts.get(member.node_id, control.RaftMemberStatus())
        status = control.RaftMemberStatus(
            node_id=member.node_id,
            hostname=node.hostname if node is not None else "",
            address=member.address,
            reachable=self._context.managers.reachable(member.node_id),
            match_index=matched.get(member.node_id),
            absence=control.RaftAbsence.ValueType(self._context.absence(member.node_id)),
            disk=host.disk if host.HasField("disk") else None,
            disk_fault=host.disk_fault,
            key_exchange=host.key_exchange,
            double=self._context.managers.raft().duplicate_of(member.node_id),
        )
        ago_s = self._context.managers.raft().heard_ago_s(member.node_id)
        if ago_s is not None:
            status.last_heard.CopyFrom(duration(ago_s))
        return status

    async def _match_indexes_from_leader(self) -> dict[str, int]:
        """Query the leader for each manager's match index. Return nothing if no leader responds in time."""
        if (channel := self._context.managers.leader_channel()) is None:
            return {}
        stub = control_pb2_grpc.ControlStub(channel)
        try:
            status = await stub.GetRaftStatus(control.GetRaftStatusRequest(), timeout=_QUERY_TIMEOUT_S)
        except (grpc.aio.AioRpcError, grpc.aio.UsageError) as error:  # UsageError: the leader changed
            log.info("failed to query the leader for match indexes", error=str(error))
            return {}
        if status.leader_id != status.node_id:
            return {}
        return {each.node_id: each.match_index for each in status.members if each.HasField("match_index")}

    async def TransferLeadership(
        self, request: control.TransferLeadershipRequest, context: object
    ) -> control.TransferLeadershipResponse:
        target = lookup.manager_node(self._store.state, request.ref).meta.id if request.ref else None
        if target is not None and not self._context.managers.is_member(target):
            raise FailedPrecondition(
                f"node {request.ref} is not a manager",
                hint="Run `swarmnet raft status` to list the managers.",
            )
        return control.TransferLeadershipResponse(
            leader_id=await self._context.managers.raft().transfer(target)
        )
