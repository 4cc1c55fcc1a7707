"""The lists of the control API, in portions: each noun says what there is to tell of one object."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from google.protobuf.message import Message

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NotFound
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.task_table import find_task, task_ids
from swarmnet.manager.control import lookup
from swarmnet.manager.control.configs import ConfigNoun
from swarmnet.manager.control.networks import NetworkNoun
from swarmnet.manager.control.nodes import NodeNoun
from swarmnet.manager.control.paging import listed
from swarmnet.manager.control.secrets import SecretNoun
from swarmnet.manager.control.services import ServiceNoun

A = TypeVar("A", bound=Message)
K = TypeVar("K", types.Network, types.Config, types.Secret, types.Service)


class Lists(NodeNoun, NetworkNoun, ConfigNoun, SecretNoun, ServiceNoun):
    async def ListNodes(
        self, request: control.ListNodesRequest, context: object
    ) -> control.ListNodesResponse:
        state = self._store.state
        ids = [lookup.node(state, ref).meta.id for ref in request.names]

        async def get(id_: str) -> control.ListNodesResponse | None:
            node = state.get(types.Node, id_)
            return None if node is None else control.ListNodesResponse(nodes=[self._node_view(node)])

        return await listed(
            request,
            control.ListNodesResponse,
            ids or state.ids(types.Node),
            get,
        )

    async def ListNetworks(
        self, request: control.ListRequest, context: object
    ) -> control.ListNetworksResponse:
        ask = super().ListNetworks
        return await self._named(request, types.Network, lookup.network, control.ListNetworksResponse, ask)

    async def ListConfigs(self, request: control.ListRequest, context: object) -> control.ListConfigsResponse:
        ask = super().ListConfigs
        return await self._named(request, types.Config, lookup.config, control.ListConfigsResponse, ask)

    async def ListSecrets(self, request: control.ListRequest, context: object) -> control.ListSecretsResponse:
        ask = super().ListSecrets
        return await self._named(request, types.Secret, lookup.secret, control.ListSecretsResponse, ask)

    async def ListServices(
        self, request: control.ListRequest, context: object
    ) -> control.ListServicesResponse:
        ask = super().ListServices
        return await self._named(request, types.Service, lookup.service, control.ListServicesResponse, ask)

    async def _named(
        self,
        request: control.ListRequest,
        kind: type[K],
        find: Callable[[lookup.Reader, str], K],
        answer: type[A],
        ask: Callable[[control.ListRequest, object], Awaitable[A]],
    ) -> A:
        state = self._store.state
        ids = [find(state, ref).meta.id for ref in request.names]

        async def get(id_: str) -> A | None:
            try:
                return await ask(control.ListRequest(names=[id_]), None)
            except NotFound:  # it was removed since
                return None

        return await listed(request, answer, ids or state.ids(kind), get)

    async def ListTasks(
        self, request: control.ListTasksRequest, context: object
    ) -> control.ListTasksResponse:
        state = self._store.state
        services = dict.fromkeys(lookup.service(state, ref).meta.id for ref in request.services)
        nodes = {lookup.node(state, ref).meta.id for ref in request.nodes}
        of_services = [id_ for each in services for id_ in state.get_index(Placement).tasks_of(each)]

        async def get(id_: str) -> control.ListTasksResponse | None:
            task = find_task(state, id_)
            if task is None or (nodes and task.node_id not in nodes):
                return None
            hint = self._context.hint(task)
            return control.ListTasksResponse(tasks=[task], hints={id_: hint} if hint else {})

        ids = of_services if services else task_ids(state)
        return await listed(request, control.ListTasksResponse, ids, get)
