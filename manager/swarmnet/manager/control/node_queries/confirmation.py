"""ConfirmApplied and ConfirmPolicy, which ask workers whether they have applied the stored state.

They write nothing.
"""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Final, Protocol

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import APPLIED_WAIT_S, MAX_APPLIED_WAIT_S, NODE_QUERY_TIMEOUT_S, POLICY_WAIT_S
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.network.rules import policy
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.store.state import State
from swarmnet.core.text.timestamps import seconds
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.control.node_queries.progress import AppliedProgress, KernelProgress
from swarmnet.manager.slices import in_slices
from swarmnet.manager.specs import lookup

_POLICY_TIMEOUT_S: Final = NODE_QUERY_TIMEOUT_S + 1.5
_LAST_ANSWER_TIMEOUT_S: Final = 1.0
"""Both limit the wait for the answers to the last questions."""
_ROUND_S: Final = 1.0
"""The longest time for which a node that does not answer delays the next question to the others."""
_FIRST_PAUSE_S: Final = 0.05
_LONGEST_PAUSE_S: Final = 0.5
_RESPONSE_S: Final = 1.0
"""The time before the call's deadline that is left for the response, or half of a shorter deadline."""


class _Deadline(Protocol):
    def time_remaining(self) -> float | None: ...


class ConfirmationHandlers(HandlerGroup):
    async def ConfirmApplied(
        self, request: control.ConfirmAppliedRequest, context: _Deadline | None
    ) -> control.ConfirmAppliedResponse:
        wait_s = seconds(request.timeout) if request.HasField("timeout") else APPLIED_WAIT_S
        if not 0 <= wait_s <= MAX_APPLIED_WAIT_S:
            raise InvalidArgument(
                f"invalid timeout of {wait_s:g} s", hint=f"Use 0 to {MAX_APPLIED_WAIT_S:g} seconds."
            )
        state = self._store.state
        scope = _applied_scope(state, request)
        node_ids = _nodes_concerned(state, scope)
        progress = AppliedProgress(state, scope, node_ids)
        async for node_id in in_slices(node_ids):
            progress.read_endpoints(node_id)
        limit_s = wait_s + _LAST_ANSWER_TIMEOUT_S
        # A call that is repeated after a change of leader has less time left than its request says.
        if context is not None and (remaining_s := context.time_remaining()) is not None:
            limit_s = min(limit_s, max(remaining_s - _RESPONSE_S, remaining_s / 2))
        await self._ask_until_confirmed(progress, min(wait_s, limit_s), limit_s)
        return control.ConfirmAppliedResponse(unconfirmed=progress.unconfirmed())

    async def ConfirmPolicy(
        self, request: control.ConfirmPolicyRequest, context: object
    ) -> control.ConfirmPolicyResponse:
        if not request.services and not request.networks:
            raise InvalidArgument("there is no policy to confirm", hint="Name a service or a network.")
        state = self._store.state
        scope = _policy_scope(state, request)
        progress = KernelProgress(state, scope, _nodes_concerned(state, scope))
        await self._ask_until_confirmed(progress, POLICY_WAIT_S, POLICY_WAIT_S + _POLICY_TIMEOUT_S)
        return control.ConfirmPolicyResponse(unconfirmed=progress.unconfirmed())

    async def _ask_until_confirmed(self, progress: KernelProgress, ask_for_s: float, limit_s: float) -> None:
        """Ask the nodes that are behind for `ask_for_s`, and take their answers until `limit_s` has passed.

        Raise NotLeader or NoLeader when the leadership is lost, so that the call moves to the next leader.
        """
        clock, pause_s = asyncio.get_running_loop().time, _FIRST_PAUSE_S
        last_at, ends_at = clock() + ask_for_s, clock() + limit_s
        asking: dict[str, asyncio.Task[Mapping[str, dispatcher.Answer]]] = {}
        try:
            while True:
                is_last, new = clock() >= last_at, [id_ for id_ in progress.waiting() if id_ not in asking]
                async for node_id in in_slices(new):
                    question = dispatcher.Question(applied=progress.question(node_id))
                    asking[node_id] = asyncio.create_task(self._context.ask([node_id], question))
                if awaited := [asking[id_] for id_ in (asking if is_last else new)]:
                    left_s = ends_at - clock()
                    await asyncio.wait(awaited, timeout=left_s if is_last else min(left_s, _ROUND_S))
                async for node_id in in_slices([id_ for id_, each in asking.items() if each.done()]):
                    progress.take(node_id, asking.pop(node_id).result()[node_id])
                if not progress.waiting():
                    return
                await self._store.read_barrier()
                if is_last:
                    return
                await asyncio.sleep(min(pause_s, last_at - clock()))
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        finally:
            await cancel_and_wait(*asking.values())


def _applied_scope(state: State, request: control.ConfirmAppliedRequest) -> dispatcher.AppliedQuestion:
    """Resolve the request, adding its services' networks, including those that an update has just left."""
    services = [lookup.service(state, ref) for ref in set(request.services)]
    network_ids = {lookup.network(state, ref).meta.id for ref in set(request.networks)}
    network_ids |= {id_ for each in services for id_ in each.previous_spec.networks}
    network_ids |= {each.meta.id for each in _networks_of(state, services)}
    service_ids = {each.meta.id for each in services}
    if any(network and network.ingress for network in (state.get(types.Network, id_) for id_ in network_ids)):
        service_ids |= _mesh_services(state)
    return dispatcher.AppliedQuestion(
        network_ids=network_ids, service_ids=service_ids, everything=not services and not network_ids
    )


def _policy_scope(state: State, request: control.ConfirmPolicyRequest) -> dispatcher.AppliedQuestion:
    """Resolve the request, adding what enforces its services' rules: their networks and the routing mesh."""
    services = [lookup.service(state, ref) for ref in set(request.services)]
    service_ids = {each.meta.id for each in services}
    network_ids = {lookup.network(state, ref).meta.id for ref in set(request.networks)}
    for network in _networks_of(state, services):
        if network.ingress:
            service_ids |= _mesh_services(state)
        elif policy.mode_of(network.options) is not policy.Mode.OFF:
            network_ids.add(network.meta.id)
    return dispatcher.AppliedQuestion(network_ids=sorted(network_ids), service_ids=sorted(service_ids))


def _networks_of(state: State, services: list[types.Service]) -> list[types.Network]:
    """Return the networks that the services or their tasks are on."""
    joined = {id_ for each in services for id_ in each.spec.networks}
    tasks = _tasks(state, (each.meta.id for each in services))
    joined |= {each.network_id for task in tasks for each in task.attachments}
    return list(filter(None, (state.get(types.Network, id_) for id_ in joined)))


def _mesh_services(state: State) -> set[str]:
    return {each.meta.id for each in state.all(types.Service) if each.spec.mesh}


def _nodes_concerned(state: State, question: dispatcher.AppliedQuestion) -> set[str]:
    """Return the tasks' nodes and all nodes on the networks, because senders check rules too.

    Workers that are down count as well: they may still run tasks that the managers have given up.
    """
    workers = (each for each in state.all(types.Node) if each.role == types.ROLE_WORKER)
    if question.everything:
        return {each.meta.id for each in workers}
    down = {each.meta.id for each in workers if each.state == types.NODE_STATE_DOWN}
    endpoints = state.get_index(EndpointIndex)
    on_networks = {node_id for id_ in question.network_ids for node_id in endpoints.nodes_on(id_)}
    return down | on_networks | {task.node_id for task in _tasks(state, question.service_ids)}


def _tasks(state: State, service_ids: Iterable[str]) -> list[types.Task]:
    placement = state.get_index(Placement)
    return [task for id_ in service_ids for task in placement.tasks_of(id_).values() if is_on_node(task)]
