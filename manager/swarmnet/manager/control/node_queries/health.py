"""RPCs that query workers for their health and test the connectivity between them."""

import asyncio
import time
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys.entitlement import entitled
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.text.timestamps import duration, seconds
from swarmnet.manager.control.context import HandlerGroup
from swarmnet.manager.control.node_queries.incomplete_tasks import incomplete_tasks
from swarmnet.manager.control.paging import by_creation, check_size, join_parts, select_node_page
from swarmnet.manager.slices import in_slices
from swarmnet.manager.specs import lookup

_MEMBER_BYTES: Final = 80
"""The approximate size of one gossip member in a node's response."""
_REACH_BYTES: Final = 140
"""The approximate size of a node's connectivity result for one peer on one network."""


class HealthHandlers(HandlerGroup):
    async def GetHealth(
        self, request: control.GetHealthRequest, context: object
    ) -> control.GetHealthResponse:
        """Query one page of workers. Each response lists all gossip members, so it grows with the swarm."""
        workers = {n.meta.id: n for n in self._store.state.all(types.Node) if n.role == types.ROLE_WORKER}
        sizes = [_MEMBER_BYTES * len(workers)] * len(workers)
        page, next_token = select_node_page(
            request, list(workers), sizes, by_creation(self._store.state, types.Node)
        )
        parts = [control.GetHealthResponse(next_page_token=next_token).SerializeToString()]
        async for result in in_slices(await asyncio.gather(*(self._health_of(workers[id_]) for id_ in page))):
            parts.append(control.GetHealthResponse(nodes=[result]).SerializeToString())
        return join_parts(control.GetHealthResponse, parts)

    async def _health_of(self, node: types.Node) -> health.NodeHealth:
        question = dispatcher.Question(health=health.HealthQuestion())
        asked_s = time.time()
        answer = (await self._context.ask([node.meta.id], question))[node.meta.id]
        view = answer.health
        view.node_id, view.hostname, view.error = node.meta.id, node.hostname, answer.error
        if not answer.error:
            ahead_s = clock_ahead_s(seconds(view.clock), asked_s, time.time())
            view.clock_ahead.CopyFrom(duration(ahead_s))
        return view

    async def TestConnectivity(
        self, request: control.TestConnectivityRequest, context: object
    ) -> control.TestConnectivityResponse:
        """Make each node probe every other node that shares a network with it, unless one is down."""
        down = lookup.down_nodes(self._store.state)
        networks = [lookup.network(self._store.state, ref) for ref in request.networks]
        holders, pairs = set[str](), 0
        async for network in in_slices(networks or list(self._store.state.all(types.Network))):
            nodes = entitled(self._store.state, network.meta.id)
            holders |= nodes
            pairs += len(nodes) * (len(nodes) - 1)
        check_size(_REACH_BYTES * pairs, "Specify a few networks at a time.")
        question = dispatcher.Question(
            reach=health.ReachQuestion(network_ids=[each.meta.id for each in networks])
        )
        answers = await self._context.ask(sorted(holders), question)
        incomplete = await self._incomplete_tasks(holders, {each.meta.id for each in networks})
        parts = [control.TestConnectivityResponse(incomplete_tasks=incomplete).SerializeToString()]
        async for node_id in in_slices(sorted(holders)):
            result = control.TestConnectivityResponse(
                nodes=[await self._connectivity_of(node_id, answers[node_id], down)]
            )
            parts.append(result.SerializeToString())
        return join_parts(control.TestConnectivityResponse, parts)

    async def _incomplete_tasks(self, node_ids: set[str], network_ids: set[str]) -> list[str]:
        """List the nodes' tasks that lack networking. No `network_ids` means those on any network."""

        def hint_of(task: types.Task) -> str:
            is_tested = (each.network_id in network_ids or not network_ids for each in task.attachments)
            return hint if (hint := self._context.hint(task)) and any(is_tested) else ""

        placement = self._store.state.get_index(Placement)
        tasks = [task for each in node_ids for task in placement.tasks_on(each).values()]
        return await incomplete_tasks(tasks, hint_of, self._hostname)

    async def _connectivity_of(
        self, node_id: str, answer: dispatcher.Answer, down: set[str]
    ) -> health.NodeReach:
        """Return a node's connectivity results with network names and hostnames filled in."""
        view = answer.reach
        view.node_id, view.hostname, view.error = node_id, self._hostname(node_id), answer.error
        if down:
            reaches = [each for each in view.reaches if each.peer_node_id not in down]
            view.ClearField("reaches")
            view.reaches.extend(reaches)
        async for reach in in_slices(view.reaches):
            network = self._store.state.get(types.Network, reach.network_id)
            reach.network = network.name if network is not None else ""
            reach.peer_hostname = self._hostname(reach.peer_node_id)
        return view


def clock_ahead_s(clock_s: float, asked_s: float, answered_s: float) -> float:
    """Return the minimum offset of a remote clock from the local clock; negative if it is behind.

    `clock_s` is the remote reading, taken between the local times `asked_s` and `answered_s`.

    >>> clock_ahead_s(15.0, 10.0, 11.0), clock_ahead_s(10.5, 10.0, 11.0), clock_ahead_s(8.0, 10.0, 11.0)
    (4.0, 0.0, -2.0)
    """
    return max(clock_s - answered_s, 0.0) + min(clock_s - asked_s, 0.0)
