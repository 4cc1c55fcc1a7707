"""Evidence that a silent worker's host still runs, for `Node.host_runs`.

Tasks outlive their worker, so replacing a single writer on such a host would make a second one. The evidence
is any TCP answer from the worker's gossip address. `RunningHosts` decides, and `HostProbes` connects.
"""

import asyncio
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.limits import HEARTBEATS_MISSED_DOWN
from swarmnet.core.orchestrator.mounts import is_single_writer
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.slots.nodes import has_left, is_shutting_down
from swarmnet.core.orchestrator.slots.volumes.protection import service_of
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.hostport import host_of
from swarmnet.core.text.timestamps import duration
from swarmnet.host.aio.reachability import answering_hosts

_ROUNDS_PER_BEAT: Final = 3
"""So that a round's answers, also those through other workers, arrive before the heartbeat timeout."""
_LONGEST_ROUND_S: Final = 2.0
_WITNESSES: Final = 2
"""The workers that probe for the leader in one round."""


class RunningHosts:
    """Chooses the hosts to probe, and remembers their answers.

    `finding_s` is the time that workers may need to reach this leader, before they can probe for it.
    """

    def __init__(self, finding_s: float) -> None:
        self.targets: dict[str, str] = {}
        """The gossip addresses to probe, by node id."""
        self.round_s = _LONGEST_ROUND_S
        """The time between two probes of a host, and the timeout of each."""
        self.flagged: dict[str, float] = {}
        """The nodes stored with `host_runs`, and the time that stands in until their first answer."""
        self._answered: dict[str, float] = {}
        self._finding_s = finding_s
        self._limit_s = 0.0

    def clear(self) -> None:
        self.targets, self.flagged, self._answered = {}, {}, {}

    def track(self, node_id: str, node: types.Node | None, now: float) -> None:
        if node is not None and node.host_runs:
            self.flagged.setdefault(node_id, now + self._finding_s)
        else:
            self.flagged.pop(node_id, None)

    def excuse(self, now: float) -> None:
        """Start the wait for the flagged hosts again, because their silence may be the leader's fault."""
        for node_id in self.flagged:
            self.flagged[node_id] = now + self._finding_s
            self._answered.pop(node_id, None)

    def choose(self, transaction: Transaction, quiet: Iterable[str], period_s: float) -> None:
        """Set `targets` to the quiet and the flagged workers whose answer would matter."""
        self._limit_s = HEARTBEATS_MISSED_DOWN * period_s
        self.round_s = min(period_s / _ROUNDS_PER_BEAT, _LONGEST_ROUND_S)
        nodes = (transaction.peek(types.Node, each) for each in (*quiet, *self.flagged))
        writers = [each for each in nodes if each is not None and _may_run_single_writer(transaction, each)]
        self.targets = {each.meta.id: each.address for each in _with_own_address(transaction, writers)}
        self._answered = {id_: at for id_, at in self._answered.items() if id_ in self.targets}

    def record_answer(self, node_id: str, probed_at: float) -> None:
        self._answered[node_id] = max(probed_at, self._answered.get(node_id, probed_at))

    def runs_until(self, node_id: str) -> float:
        """Return when the evidence for a host expires.

        It lasts for the heartbeat timeout, so an answer from before the worker fell silent never counts.
        """
        if node_id not in self.targets:
            return -math.inf
        return self._answered.get(node_id, self.flagged.get(node_id, -math.inf)) + self._limit_s


def _may_run_single_writer(transaction: Transaction, node: types.Node) -> bool:
    if not node.address or has_left(node) or is_shutting_down(node):
        return False
    tasks = transaction.get_index(Placement).tasks_on(node.meta.id).values()
    # Scaling replaces no task, so only the service has the current number of replicas.
    return any(is_single_writer(service_of(transaction, task).spec) for task in tasks if task.spec.mounts)


def _with_own_address(transaction: Transaction, nodes: Sequence[types.Node]) -> list[types.Node]:
    """Return the nodes whose IP address no other live worker has. A manager may share a worker's host."""
    if not nodes:
        return []
    live = Counter(host_of(each.address) for each in transaction.scan(types.Node) if _is_live_worker(each))
    return [each for each in nodes if live[host_of(each.address)] == int(_is_live_worker(each))]


def _is_live_worker(node: types.Node) -> bool:
    return node.role == types.ROLE_WORKER and node.state != types.NODE_STATE_DOWN and bool(node.address)


class HostProbes:
    """Probes the `targets` of `hosts`. `witnesses` returns the workers that can do so for this manager."""

    name = "host probes"

    def __init__(
        self,
        hosts: RunningHosts,
        witnesses: Callable[[], Sequence[str]],
        ask: Callable[[Collection[str], dispatcher.Question], Awaitable[Mapping[str, dispatcher.Answer]]],
        monotonic: Callable[[], float],
    ) -> None:
        self._hosts, self._witnesses, self._ask, self._monotonic = hosts, witnesses, ask, monotonic
        self._woken = asyncio.Event()

    def wake(self) -> None:
        if self._hosts.targets:
            self._woken.set()

    async def run(self) -> None:
        """Never returns. Rounds overlap, so that a worker that does not answer delays no later one."""
        async with asyncio.TaskGroup() as jobs:
            while True:
                self._woken.clear()
                while self._hosts.targets:
                    jobs.create_task(self._probe(self._hosts.targets, self._hosts.round_s))
                    await asyncio.sleep(self._hosts.round_s)
                await self._woken.wait()

    async def _probe(self, targets: Mapping[str, str], timeout_s: float) -> None:
        began = self._monotonic()

        def record(addresses: Collection[str]) -> None:
            for node_id, address in targets.items():
                if address in addresses:
                    self._hosts.record_answer(node_id, began)

        async def ask(witness: str, question: dispatcher.HostsQuestion) -> None:
            answers = await self._ask([witness], dispatcher.Question(hosts=question))
            record(set(answers[witness].hosts.addresses) & set(question.addresses))

        record(answered := await answering_hosts(targets.values(), timeout_s))
        # A host's firewall may admit only workers to the gossip port.
        if silent := set(targets.values()) - answered:
            question = dispatcher.HostsQuestion(addresses=sorted(silent), timeout=duration(timeout_s))
            witnesses = self._witnesses()
            chosen = random.sample(witnesses, min(_WITNESSES, len(witnesses)))
            await asyncio.gather(*(ask(each, question) for each in chosen))
