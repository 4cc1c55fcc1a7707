"""When a task that is to stop has lost its clients, and when its address may be used again.

    awaited    a peer may still send it new connections. It stays the last resort of one that knows no other.
    settling   every peer has given its receipt; the last packets arrive
    grace      it has clients that a receipt does not cover: open connections, UDP, or cached DNS answers
    over       it may stop

A service's last task awaits no receipt if it is being replaced, which would only prolong the outage. A slow
peer then still sends to its address here, so another service's task awaits them before it starts at it.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final, NamedTuple, TypeAlias

from swarmnet.core.ids import service_mark
from swarmnet.core.network.gossip.receipts import RECEIPT_WAIT_S, Withdrawal
from swarmnet.worker.network.groups import NetworkGroups
from swarmnet.worker.network.interface import Draining, NetworkAssignment, Sandbox, SandboxRunner
from swarmnet.worker.network.nat.clients import Clients, read_clients

SETTLE_S: Final = 0.25
"""The time for the packets that were under way when the last peer withdrew a task."""
GRACE_S: Final = 2.0
"""The time for the clients that no receipt covers, if another task can take them."""
SUPERSEDED_GRACE_S: Final = 5.0
"""The same for a task whose replacement runs, because nothing waits for its end."""

AwaitReceipts: TypeAlias = Callable[
    [str, Collection[Withdrawal], Collection[str]], Mapping[Withdrawal, tuple[str, ...]]
]
"""`Discovery.await_receipts`."""
Groups: TypeAlias = Mapping[str, NetworkGroups]


class _Stage(Enum):
    AWAITED = auto()
    SETTLING = auto()
    GRACE = auto()
    OVER = auto()


class _Plan(NamedTuple):
    """What a withdrawn sandbox waits for. Its drain begins again when this changes."""

    receipts: tuple[tuple[str, Withdrawal], ...]
    """The withdrawals to confirm, each with its network's id."""
    is_leaving: bool
    is_superseded: bool
    successors: tuple[bool, ...]
    """Whether this node knows another task that can take its clients, for each of its networks."""


@dataclass(slots=True)
class _Drain:
    plan: _Plan
    stage: _Stage = _Stage.AWAITED
    confirmed_at: float = 0.0
    next_at: float = 0.0


class Withdrawals:
    """The drains of this node's sandboxes. Each pass calls `with_last_resorts` and then `advance`."""

    def __init__(self, runner: SandboxRunner) -> None:
        self._runner = runner
        self._drains: dict[str, _Drain] = {}
        self._asked: set[str] = set()
        """The ids of the networks on which the last pass wanted receipts."""
        self._last_resorts: set[str] = set()
        self._backends: dict[str, Sandbox] = {}
        self._vacated: dict[tuple[str, str], tuple[str, float]] = {}
        """The mark of each address's last task, and until when it matters, by network id and address."""
        self.draining: Mapping[str, Draining] = {}
        self.held: frozenset[str] = frozenset()
        """The ids of the new sandboxes to whose addresses a peer may send another service's connections."""

    def with_last_resorts(self, sandboxes: Sequence[Sandbox], groups: Groups) -> Sequence[Sandbox]:
        """Keep each leaving task as a last resort, since a peer may hear of its successor later."""
        self._last_resorts = _with_successors(sandboxes, groups)
        if not self._last_resorts:
            return sandboxes
        return tuple(replace(e, superseded=True) if e.id in self._last_resorts else e for e in sandboxes)

    def are_last_resorts_outdated(self, sandboxes: Sequence[Sandbox], groups: Groups) -> bool:
        return _with_successors(sandboxes, groups) != self._last_resorts

    async def advance(
        self,
        assignment: NetworkAssignment,
        sandboxes: Sequence[Sandbox],
        groups: Groups,
        await_receipts: AwaitReceipts,
        now: float,
    ) -> None:
        """Update `draining` and `held`. Pass the input of `with_last_resorts`, once it is published."""
        plans = _plans(sandboxes, groups)
        self._track_addresses(sandboxes, now)
        reuses = self._reuses(sandboxes)
        wanted = [*reuses, *(each for plan in plans.values() for each in plan.receipts)]
        late = self._ask(assignment, wanted if assignment.has_receipts else (), await_receipts)
        self.held = frozenset(each.endpoint_id for _, each in reuses if each.endpoint_id in late)
        kept = {id_: each for id_, each in self._drains.items() if each.plan == plans.get(id_)}
        self._drains = {id_: kept.get(id_) or _Drain(plan) for id_, plan in plans.items()}
        for sandbox in (each for each in sandboxes if each.id in plans and each.id not in late):
            await self._advance(sandbox, groups, now, has_receipts=assignment.has_receipts)
        self.draining = {
            id_: Draining(id_ in late, tuple(sorted(late.get(id_, ()))))
            for id_, each in self._drains.items()
            if each.stage is not _Stage.OVER
        }

    def next_deadline(self) -> float | None:
        timed = (each for each in self._drains.values() if each.stage in (_Stage.SETTLING, _Stage.GRACE))
        return min((each.next_at for each in timed), default=None)

    async def _advance(self, sandbox: Sandbox, groups: Groups, now: float, *, has_receipts: bool) -> None:
        """Move on a drain that awaits no receipt."""
        drain = self._drains[sandbox.id]
        if drain.stage is _Stage.AWAITED and not drain.plan.is_leaving:
            drain.stage = _Stage.OVER  # its host's shutdown gives the grace
        elif drain.stage is _Stage.AWAITED:
            drain.confirmed_at = asyncio.get_running_loop().time()  # a slow pass must not shorten it
            drain.stage, drain.next_at = _Stage.SETTLING, drain.confirmed_at + SETTLE_S
        elif drain.stage is _Stage.SETTLING and now >= drain.next_at:
            clients = await self._clients_of(sandbox, groups) if any(drain.plan.successors) else Clients.NONE
            drain.stage = _Stage.GRACE
            drain.next_at = drain.confirmed_at + _grace_s(drain.plan, clients, has_receipts=has_receipts)
        if drain.stage is _Stage.GRACE and now >= drain.next_at:
            drain.stage = _Stage.OVER

    async def _clients_of(self, sandbox: Sandbox, groups: Groups) -> Clients:
        try:
            clients = await self._runner.run_in_sandbox(sandbox.id, read_clients)
        except OSError:
            return Clients.CURRENT
        mark = service_mark(sandbox.id)
        is_dnsrr = any(not groups[id_].is_balanced(mark) for id_ in _networks_of(sandbox, groups))
        has_had_any = clients is Clients.FORMER or sandbox.superseded
        return Clients.CURRENT if is_dnsrr and has_had_any else clients

    def _ask(
        self,
        assignment: NetworkAssignment,
        wanted: Iterable[tuple[str, Withdrawal]],
        await_receipts: AwaitReceipts,
    ) -> dict[str, set[str]]:
        """Return the ids of the sandboxes that lack a receipt, each with the peers that are late."""
        by_network, late = defaultdict(set), defaultdict[str, set[str]](set)
        for network_id, withdrawal in wanted:
            by_network[network_id].add(withdrawal)
        asked, self._asked = self._asked, set(by_network)
        for id_ in (asked | self._asked) & assignment.networks.keys():
            for withdrawal, peers in await_receipts(
                id_, by_network[id_], assignment.networks[id_].kept
            ).items():
                late[withdrawal.endpoint_id].update(peers)
        return dict(late)

    def _track_addresses(self, sandboxes: Iterable[Sandbox], now: float) -> None:
        backends = {each.id: each for each in sandboxes if each.in_use and not each.foreign}
        self._vacated = {key: each for key, each in self._vacated.items() if now < each[1]}
        for id_ in self._backends.keys() - backends.keys():
            for each in self._backends[id_].endpoints:
                self._vacated[each.network_id, each.addresses[0]] = service_mark(id_), now + RECEIPT_WAIT_S
        self._backends = backends

    def _reuses(self, sandboxes: Iterable[Sandbox]) -> list[tuple[str, Withdrawal]]:
        """Return a withdrawal to confirm for each address that another service's task has just left."""
        if not self._vacated:
            return []
        return [
            (each.network_id, Withdrawal(sandbox.id))
            for sandbox in sandboxes
            if sandbox.foreign or not sandbox.in_use
            for each in sandbox.endpoints
            if (former := self._vacated.get((each.network_id, each.addresses[0])))
            and former[0] != service_mark(sandbox.id)
        ]


def _networks_of(sandbox: Sandbox, groups: Groups) -> list[str]:
    return [each.network_id for each in sandbox.endpoints if each.network_id in groups]


def _with_successors(sandboxes: Iterable[Sandbox], groups: Groups) -> set[str]:
    """Return the ids of the leaving sandboxes whose group has an endpoint that goes on serving."""
    leaving = {each.id: each for each in sandboxes if each.leaving and not each.is_mesh}
    return {
        id_
        for id_, sandbox in leaving.items()
        if any(groups[e].has_serving(service_mark(id_), leaving) for e in _networks_of(sandbox, groups))
    }


def _plans(sandboxes: Sequence[Sandbox], groups: Groups) -> dict[str, _Plan]:
    """Plan the drain of each leaving sandbox, and of each that is a last resort while its host shuts down."""
    withdrawn = [each for each in sandboxes if each.leaving or (each.superseded and each.in_use)]
    staying = {service_mark(each.id) for each in withdrawn if not each.leaving}
    return {each.id: _plan(each, groups, staying) for each in withdrawn}


def _plan(sandbox: Sandbox, groups: Groups, staying: Collection[str]) -> _Plan:
    mark, receipts, successors = service_mark(sandbox.id), [], []
    # During a shutdown, the service's other tasks on this host take its clients although they do not serve.
    has_local_successor = mark in staying and not sandbox.superseded
    for id_ in [] if sandbox.is_mesh else _networks_of(sandbox, groups):
        has_serving = groups[id_].has_serving(mark)
        successors.append(has_serving or has_local_successor)
        if has_serving:
            receipts.append((id_, Withdrawal(sandbox.id, mark)))
        elif has_local_successor or sandbox.removed:
            receipts.append((id_, Withdrawal(sandbox.id)))
    return _Plan(tuple(receipts), sandbox.leaving, sandbox.superseded, tuple(successors))


def _grace_s(plan: _Plan, clients: Clients, *, has_receipts: bool) -> float:
    """Return for how long after the receipts a task keeps running, if that is more than SETTLE_S."""
    if not has_receipts:  # Feature.RECEIPTS: the grace also stands in for them
        clients = Clients.CURRENT if plan.is_superseded or clients is Clients.FORMER else clients
    lacks_successor = not plan.successors or not all(plan.successors)
    if plan.is_superseded and (lacks_successor or clients is Clients.CURRENT):
        return SUPERSEDED_GRACE_S
    return GRACE_S if clients is Clients.CURRENT else 0.0
