"""ConfirmPolicy, which asks workers whether their kernels have the current policy. It writes nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument, one_line
from swarmnet.core.network import policy
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.orchestrator.placement import Placement, is_on_node
from swarmnet.core.store.state import State
from swarmnet.manager.control import lookup
from swarmnet.manager.control.context import HandlerGroup

RETRY_FOR_S: Final = 5.0
"""The time in which a node is asked again: it may be reconnecting, or retrying a step that failed."""
_PAUSE_S: Final = 0.5
_UNKNOWN_QUESTION: Final = "does not know that question"
_MAX_REASON_CHARS: Final = 500


class ConfirmationHandlers(HandlerGroup):
    async def ConfirmPolicy(
        self, request: control.ConfirmPolicyRequest, context: object
    ) -> control.ConfirmPolicyResponse:
        if not request.services and not request.networks:
            raise InvalidArgument("there is no policy to confirm", hint="Name a service or a network.")
        state, clock = self._store.state, asyncio.get_running_loop().time
        question = dispatcher.Question(applied=_question(state, request))
        waiting, deadline = _nodes_concerned(state, question.applied), clock() + RETRY_FOR_S
        unconfirmed = []
        while waiting:
            answers, waiting = await self._context.ask(waiting, question), set()
            for node_id, answer in answers.items():
                if not answer.error or (node := self._store.state.get(types.Node, node_id)) is None:
                    continue
                if (reason := _lasting_reason(node, answer)) or clock() >= deadline:
                    reason = reason or one_line(answer.error)[:_MAX_REASON_CHARS]
                    unconfirmed.append(
                        control.UnconfirmedNode(node_id=node_id, hostname=node.hostname, reason=reason)
                    )
                else:
                    waiting.add(node_id)
            if waiting:
                await asyncio.sleep(_PAUSE_S)
        return control.ConfirmPolicyResponse(unconfirmed=sorted(unconfirmed, key=lambda each: each.hostname))


def _lasting_reason(node: types.Node, answer: dispatcher.Answer) -> str:
    """Return why asking the node again is of no use, or an empty string."""
    if _UNKNOWN_QUESTION in answer.error:
        return "workers before 0.4.0 cannot confirm a change"
    return "it is down" if node.state == types.NODE_STATE_DOWN else ""


def _question(state: State, request: control.ConfirmPolicyRequest) -> dispatcher.AppliedQuestion:
    """Resolve the request, adding what enforces its services' rules: their networks and the routing mesh."""
    services = [lookup.service(state, ref) for ref in set(request.services)]
    service_ids = {each.meta.id for each in services}
    network_ids = {lookup.network(state, ref).meta.id for ref in set(request.networks)}
    joined = {id_ for each in services for id_ in each.spec.networks}
    joined |= {each.network_id for task in _tasks(state, service_ids) for each in task.attachments}
    for network in filter(None, (state.get(types.Network, id_) for id_ in joined)):
        if network.ingress:
            service_ids |= {each.meta.id for each in state.all(types.Service) if each.spec.mesh}
        elif policy.mode_of(network.options) is not policy.Mode.OFF:
            network_ids.add(network.meta.id)
    return dispatcher.AppliedQuestion(network_ids=sorted(network_ids), service_ids=sorted(service_ids))


def _nodes_concerned(state: State, question: dispatcher.AppliedQuestion) -> set[str]:
    """Return the tasks' nodes and all nodes on the networks, because senders check rules too.

    Workers that are down count as well: they may still run tasks that the managers have given up.
    """
    workers = (each for each in state.all(types.Node) if each.role == types.ROLE_WORKER)
    down = {each.meta.id for each in workers if each.state == types.NODE_STATE_DOWN}
    endpoints = state.get_index(EndpointIndex)
    on_networks = {node_id for id_ in question.network_ids for node_id in endpoints.nodes_on(id_)}
    return down | on_networks | {task.node_id for task in _tasks(state, question.service_ids)}


def _tasks(state: State, service_ids: Iterable[str]) -> list[types.Task]:
    placement = state.get_index(Placement)
    return [task for id_ in service_ids for task in placement.tasks_of(id_).values() if is_on_node(task)]
