"""Test helpers: the control API on a store without Raft, and request builders."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import grpc.aio
from google.protobuf.duration_pb2 import Duration
from tests.support.permissive import ignore
from tests.unit.local_raft import LocalRaft, fill, network, node, service

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput, ExecSpec
from swarmnet.core.compat.version import OLDEST
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.schema import new_state
from swarmnet.manager.control.context import Ask, ControlContext, OpenExec
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.identity import Caller, CallerRole, current_caller, set_caller
from swarmnet.manager.network.inventories import Inventories
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.status import RaftStatus
from swarmnet.manager.raft.storage.directory import Sizes
from swarmnet.manager.raft.transport.link import Absence
from swarmnet.manager.store import Store

Call: TypeAlias = Callable[[Control], Awaitable[object]]
HERE = "node-m1"
NO_CONTEXT: Any = None


@dataclass
class FakeRaft:
    """A fake Raft node. `transfer_targets` records the target of each leadership transfer."""

    now: RaftStatus = RaftStatus(7, True, HERE, 99, 98, 100, 6, 60, 41, {"node-m2": 90})  # noqa: RUF009  frozen
    transfer_targets: list[str | None] = field(default_factory=list)
    duplicates: dict[str, str] = field(default_factory=dict)

    async def status(self) -> RaftStatus:
        return self.now

    async def sizes(self) -> Sizes:
        return Sizes(4096, 1234)

    def heard_ago_s(self, node_id: str) -> float | None:
        return 1.5 if node_id == "node-m2" else None

    def duplicate_of(self, node_id: str) -> str:
        return self.duplicates.get(node_id, "")

    async def transfer(self, node_id: str | None = None) -> str:
        self.transfer_targets.append(node_id)
        return node_id or "node-m2"


@dataclass
class FakeManagers:
    known: dict[str, bool] = field(default_factory=lambda: {HERE: True})
    """Reachability by node ID."""
    part: FakeRaft = field(default_factory=FakeRaft)
    channel: grpc.aio.Channel | None = None

    def raft(self) -> FakeRaft:
        return self.part

    def members(self) -> dict[str, Member]:
        return {each: Member(each, f"{each}:2377", f"{each}:2374") for each in self.known}

    def leader_channel(self) -> grpc.aio.Channel | None:
        return self.channel

    def leader_id(self) -> str:
        return HERE

    def reachable(self, node_id: str) -> bool:
        return self.known[node_id]

    def is_member(self, node_id: str) -> bool:
        return node_id in self.known

    async def remove(self, node_id: str) -> None:
        del self.known[node_id]

    def dial(self, member: Member) -> grpc.aio.Channel:
        raise AssertionError("unexpected call to another manager")


class WatchContext:
    """The part of a gRPC call context that Watch uses."""

    def __init__(self) -> None:
        self.begun = asyncio.Event()

    async def send_initial_metadata(self, metadata: object) -> None:
        self.begun.set()


def make_swarm() -> Store:
    """Return a store with two workers, two managers, networks `front` and `plain`, and service `web`."""
    store = Store(new_state())
    store.attach(LocalRaft(store))
    web = service("web", 2, ["net-front"])
    own_node = types.Node(
        meta=types.Meta(id=HERE),
        role=types.ROLE_MANAGER,
        hostname="m1",
        index=8,
        bootstrap_address="192.0.2.11:2378",
        capabilities={"cluster_version": OLDEST},
    )
    other_manager = types.Node(meta=types.Meta(id="node-m2"), role=types.ROLE_MANAGER, hostname="m2", index=9)
    other_manager.capabilities.cluster_version = OLDEST
    fill(
        store.state,
        node("w1", 1),
        node("w2", 2, state=types.NODE_STATE_DOWN),
        own_node,
        other_manager,
        network("front"),
        network("plain", "10.0.2.0/24", 2, encrypted=False),
        web,
    )
    return store


async def fail_queries(
    node_ids: Collection[str], question: dispatcher.Question
) -> dict[str, dispatcher.Answer]:
    return dict.fromkeys(node_ids, dispatcher.Answer(error="not asked"))


async def fail_exec(
    node_id: str, spec: ExecSpec, inputs: AsyncIterator[ExecInput]
) -> AsyncGenerator[ExecOutput]:
    yield ExecOutput(error="not asked")


def make_api(
    swarm: Store,
    managers: FakeManagers,
    ask: Ask = fail_queries,
    open_exec: OpenExec = fail_exec,
    refused: Callable[[SwarmnetError, types.Network], None] = ignore,
) -> Control:
    """Return the control API. The caller is root on the manager's host, unless the test has set one."""

    def waiting(scope: str) -> tuple[str, ...]:
        return ("node-w1",)

    try:
        current_caller()
    except LookupError:
        set_caller(Caller("", CallerRole.CLIENT))
    may_have = Inventories(swarm.state).may_have
    return Control(
        ControlContext(
            HERE,
            "192.0.2.11:2378",
            swarm,
            managers,
            waiting,
            ask,
            open_exec,
            refused=refused,
            absence=lambda node_id: Absence.UNKNOWN,
            disk_space=lambda: None,
            hint=lambda task: "",
            key_exchange=lambda: "",
            awaited=lambda network: [],
            has_reported=lambda node_id: True,
            may_have=may_have,
        )
    )


def create_network(**fields: Any) -> Call:
    request = control.CreateNetworkRequest(**{"name": "new", "driver": "overlay", **fields})
    return lambda api: api.CreateNetwork(request, NO_CONTEXT)


def create_service(**fields: Any) -> Call:
    spec = types.ServiceSpec(**{"name": "new", "image": "host", "replicas": 1, **fields})
    return lambda api: api.CreateService(control.CreateServiceRequest(spec=spec), NO_CONTEXT)


def named(rpc: str, ref: str, **fields: Any) -> Call:
    kinds = {
        "AttachNetwork": control.AttachNetworkRequest,
        "ScaleService": control.ScaleServiceRequest,
        "RemoveNode": control.RemoveNodeRequest,
        "RotateKeys": control.RotateKeysRequest,
        "UpdateNode": control.UpdateNodeRequest,
    }
    request = kinds.get(rpc, control.GetRequest)(ref=ref, **fields)
    return lambda api: getattr(api, rpc)(request, NO_CONTEXT)


def update_deadline(seconds: int) -> Call:
    request = control.UpdateClusterRequest(key_rotation_deadline=Duration(seconds=seconds))
    return lambda api: api.UpdateCluster(request, NO_CONTEXT)


def update_period(seconds: int) -> Call:
    request = control.UpdateClusterRequest(key_rotation_period=Duration(seconds=seconds))
    return lambda api: api.UpdateCluster(request, NO_CONTEXT)
