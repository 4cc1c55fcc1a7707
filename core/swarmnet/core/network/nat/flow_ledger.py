"""The ledger of conntrack entries that must still be deleted.

A walk of the table holds no lock, so a change can land behind it. Each change therefore gives its records a
new generation, and a job settles only the records that have not changed since it began.
"""

from collections.abc import Callable, Collection, Iterable
from enum import Enum, auto
from typing import Generic, NamedTuple, TypeVar

from swarmnet.core.network.datapath.balancing import (
    Balancer,
    Change,
    Flow,
    RetiredBackend,
    Route,
    backends_of,
    stale_flow_test,
    stale_route_test,
)
from swarmnet.core.network.endpoints import mac_of

K = TypeVar("K")


class State(Enum):
    STALE = auto()
    """Its UDP flows must move."""
    WITHDRAWN = auto()
    """A former backend that may still serve its TCP connections."""
    ENDED = auto()
    """Its endpoint no longer exists, but may return. Only its closing connections go."""
    RETIRED = auto()
    """It will not return, so its established connections go too."""
    LOST = auto()
    """It died without closing its connections. Its clients need a reset."""


class Record(NamedTuple):
    """`generation` is that of the last change, and `since` that of the first."""

    state: State
    generation: int
    since: int
    loss: RetiredBackend | None


class Job(NamedTuple, Generic[K]):
    keys: frozenset[K]
    generation: int


class Ledger(Generic[K]):
    def __init__(self) -> None:
        self.records: dict[K, Record] = {}
        self.generation = 0

    def note(self, keys: Iterable[K], state: State, loss: RetiredBackend | None = None) -> None:
        self.generation += 1
        for key in keys:
            since = self.records[key].since if key in self.records else self.generation
            self.records[key] = Record(state, self.generation, since, loss)

    def drop(self, keys: Iterable[K]) -> None:
        for key in keys:
            self.records.pop(key, None)

    def having(self, *states: State) -> frozenset[K]:
        return frozenset(key for key, record in self.records.items() if record.state in states)

    def begin(self, keys: Iterable[K]) -> Job[K]:
        return Job(frozenset(keys), self.generation)

    def is_unchanged(self, job: Job[K], key: K) -> bool:
        return key in self.records and self.records[key].generation <= job.generation

    def finish(self, job: Job[K]) -> set[K]:
        """Drop and return those of the job's records that have not changed since it began."""
        settled = {each for each in job.keys if self.is_unchanged(job, each)}
        self.drop(settled)
        return settled

    def owes(self, generation: float) -> bool:
        """Report whether a change of this generation or an earlier one is not settled."""
        return any(each.since <= generation for each in self.records.values())


class SandboxLedger:
    """The cleanup that one sandbox is owed. `has_past` is true if an earlier balancer has translated flows.

    `tcp` has a record for each former backend. `udp` has one for each change, because a UDP flow can also be
    stale without a former backend, or while its backend serves another frontend.
    """

    def __init__(self, *, has_past: bool) -> None:
        self.balancer, self.has_unread_past = Balancer(), has_past
        self.tcp, self.udp = Ledger[str](), Ledger[Change]()

    def change(self, balancer: Balancer, change: Change) -> None:
        self.balancer = balancer
        self.tcp.note(change.withdrawn, State.WITHDRAWN)
        self.tcp.drop(change.gained if self.tcp.records else ())
        if change.leaves_stale_flows or self.has_unread_past:
            self.udp.note([change], State.STALE)

    def inherit(self, connected: Iterable[Route]) -> None:
        """Note what a previous worker has withdrawn, from the routes that TCP connections have taken."""
        virtuals = {each.address for each in self.balancer.virtuals}
        if own := {each.backend for each in connected if self.balancer.ports or each.frontend in virtuals}:
            self.tcp.note(own - backends_of(self.balancer) - self.tcp.records.keys(), State.WITHDRAWN)
        self.has_unread_past = False

    def retire(self, backends: Iterable[RetiredBackend]) -> None:
        former = self.tcp.having(State.WITHDRAWN, State.ENDED)
        for each in sorted(backends, key=lambda each: each.is_abrupt):
            if each.is_abrupt:  # also without a record: a previous worker may have withdrawn it
                self.tcp.note(each.addresses, State.LOST, each)
            else:
                self.tcp.note(each.addresses & former, State.RETIRED)

    def follow_endpoints(self, macs: Collection[str]) -> None:
        """Note which former backends still exist. A MAC stands for both addresses of an endpoint."""
        self.tcp.note([e for e in self.tcp.having(State.ENDED) if mac_of(e) in macs], State.WITHDRAWN)
        self.tcp.note([e for e in self.tcp.having(State.WITHDRAWN) if mac_of(e) not in macs], State.ENDED)

    def gone(self) -> frozenset[str]:
        """Return the former backends whose TCP entries are due for deletion."""
        return self.tcp.having(State.ENDED, State.RETIRED, State.LOST)

    def begin_tcp(self) -> Job[str]:
        if self.gone():  # an address may have another holder, or serve another frontend
            self.tcp.drop(self.gone() & backends_of(self.balancer))
        return self.tcp.begin(self.gone())

    def is_dead(self, job: Job[str], backend: str, *, is_established: bool) -> bool:
        """Report whether a TCP entry that the job has found must go."""
        if not self.tcp.is_unchanged(job, backend):
            return False
        return not is_established or self.tcp.records[backend].state is not State.ENDED

    def stale_routes(self, udp: Collection[Route]) -> set[Route]:
        return set(filter(stale_route_test(self.balancer), udp)) if udp else set()

    def flow_test(self) -> Callable[[Flow], bool]:
        former = tuple(port for each in self.udp.records for port in each.removed.ports)
        return stale_flow_test(self.balancer, Balancer(ports=former))

    def needs_walk(self, stale: Collection[Route], copied: Collection[Route]) -> bool:
        """Report whether a lookup could miss UDP entries. `copied` routes have entries for late replies."""
        if any(each.affects_udp_ports for each in self.udp.records) or (stale and self.balancer.ports):
            return True  # the usage sets lack the mesh's ports
        # If a backend is back, such an entry would force the client's next flow onto another port.
        return len(self.stale_routes(copied)) < len(copied)

    def finish_udp(self, job: Job[Change], stale: Collection[Route]) -> set[Route]:
        """Settle the job. Return those of its `stale` routes that no flow can have taken since it began."""
        self.udp.finish(job)
        served = {backend for each in self.udp.records for backend in backends_of(each.removed)}
        return {each for each in self.stale_routes(stale) if each.backend not in served}
