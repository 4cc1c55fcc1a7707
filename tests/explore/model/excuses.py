"""The table of excuses: for each cause, what may fail, on which paths, and for how long.

An excuse opens when its cause begins. Whatever has no row, such as a small delay, excuses nothing.
`Pace` scales all seconds.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from enum import Flag, auto
from itertools import pairwise
from math import inf
from typing import Final, NamedTuple

from tests.explore.model.causes import Cause, Change, Life
from tests.explore.model.state import CONTAINERS, DOCKER_CONTAINERS, OUTSIDE, Kind

NEWS_S: Final = 4.0
"""The time in which a sound node learns of a change. The manual says usually one second."""
RECEIPT_S: Final = 15.0
"""How long a stopping task waits for a peer that is dead or hung."""
JOIN_S: Final = 10.0
"""How long a node's first sandbox on a network waits for such a peer."""
TRUSTED_S: Final = 15.0
"""How long peers keep the backends of a worker that has announced its restart."""
APPLIED: Final = None
"""In place of seconds: until the check's `node wait` returns."""
BEFOREHAND: Final = -inf


class Pace(NamedTuple):
    slowness: float = 1.0
    overload: float = 0.0
    """By how many times its length the daemons' work is late, because other programs take the CPUs."""

    def limit_s(self, seconds: float) -> float:
        """Scale a bound. Overload stretches only the work in it, and not the timers."""
        if seconds == BEFOREHAND:  # docs/performance.md does not promise that of an overloaded machine
            return NEWS_S * self.overload or BEFOREHAND
        return seconds * self.slowness + min(seconds, NEWS_S) * self.overload


class Harm(Flag):
    LOSS = auto()
    """Packets are lost."""
    RESET = auto()
    """Open connections break, even idle ones."""
    HIDDEN = auto()
    """The server is out of names and balancers."""
    DEMOTED = auto()
    """The server is out of its service's names and balancers, unless it is the last."""
    LAG = auto()
    """The news that the server has started or ended is late."""
    FROZEN = auto()
    """The balancer does not avoid a dead server."""
    DNS_WAITS = auto()
    DNS_FAILS = auto()
    RULES = auto()
    """Rules and names are those before or after the command."""
    FAILED = auto()
    """The server's task is recorded as failed."""
    SILENCE = auto()
    """The client's host misses heartbeats to the server's."""


class Path(NamedTuple):
    client: Life
    server: Life
    via: str = ""
    """The host whose published port is used."""
    overlay: str = ""
    encrypted: bool = False

    @property
    def hosts(self) -> list[str]:
        return [each for each in (self.client.host, self.via, self.server.host) if each]

    @property
    def balancer(self) -> str:
        return self.via or self.client.host


# The paths that a cause concerns.
def everywhere(_cause: Cause, _path: Path) -> bool:
    return True


def on_host(cause: Cause, path: Path) -> bool:
    return cause.host in path.hosts


def over_link(cause: Cause, path: Path) -> bool:
    return cause.host in path.hosts and len(set(path.hosts)) > 1


def in_tunnel(cause: Cause, path: Path) -> bool:
    return bool(path.overlay) and (cause.host == path.balancer) != (cause.host == path.server.host)


def in_esp_of_host(cause: Cause, path: Path) -> bool:
    return path.encrypted and in_tunnel(cause, path)


def in_rekeyed_tunnel(cause: Cause, path: Path) -> bool:
    return path.overlay == cause.subject and in_tunnel(cause, path)


def to_other_host(_cause: Cause, path: Path) -> bool:
    return path.balancer != path.server.host


def in_encrypted_tunnel(_cause: Cause, path: Path) -> bool:
    return path.encrypted and path.balancer != path.server.host


def across_cut(cause: Cause, path: Path) -> bool:
    return any(cause.fault.separates(*hop) for hop in pairwise(path.hosts))


def beside_cut(cause: Cause, path: Path) -> bool:
    return not {cause.host, *cause.fault.others}.isdisjoint(path.hosts)


def through_host_rules(cause: Cause, path: Path) -> bool:
    return on_host(cause, path) and bool(path.via or not path.overlay)


def balanced_on_host(cause: Cause, path: Path) -> bool:
    return cause.host == path.balancer


def to_host(cause: Cause, path: Path) -> bool:
    return cause.host == path.server.host != path.balancer


def from_host(cause: Cause, path: Path) -> bool:
    return over_link(cause, path) and not to_host(cause, path)


def to_new_task(_cause: Cause, path: Path) -> bool:
    return path.server.created > -inf


def to_new_task_on_host(cause: Cause, path: Path) -> bool:
    return cause.host == path.server.host and to_new_task(cause, path)


def to_subject(cause: Cause, path: Path) -> bool:
    return cause.subject in (path.server.id, path.server.owner)


def from_subject(cause: Cause, path: Path) -> bool:
    return cause.subject in (path.client.id, path.client.owner)


def from_subject_to_outside(cause: Cause, path: Path) -> bool:
    return from_subject(cause, path) and path.server.host == OUTSIDE


def at_subject(cause: Cause, path: Path) -> bool:
    return to_subject(cause, path) or from_subject(cause, path)


def to_named_service(cause: Cause, path: Path) -> bool:
    return path.server.owner in cause.line.split()


def at_container(cause: Cause, path: Path) -> bool:
    return any(e.host == cause.host and e.owner in CONTAINERS + DOCKER_CONTAINERS for e in path[:2])


def through_engine(_cause: Cause, path: Path) -> bool:
    return path.client.owner in DOCKER_CONTAINERS and bool(path.via or not path.overlay) and (
        path.server.host != path.client.host or bool(path.server.id)
    )  # fmt: skip


# The causes of a kind to which a row applies.
def verb(*verbs: str) -> Callable[[Cause], bool]:
    return lambda cause: cause.line.startswith(verbs)


def flushes(*parts: str) -> Callable[[Cause], bool]:
    return lambda cause: cause.line.startswith("flush") and cause.line.endswith(parts)


def of_worker(cause: Cause) -> bool:
    return cause.fault.daemon == "worker"


def is_announced(cause: Cause) -> bool:
    return cause.fault.announced


def is_lossy(cause: Cause) -> bool:
    """Report whether packets are lost, or delayed by more than a long-distance link does."""
    return cause.fault.loss > 0 or cause.fault.delay_s > 0.1


def stalls_tcp(cause: Cause) -> bool:
    return cause.fault.loss > 0.1 or cause.fault.delay_s > 1


def hinders_manager(cause: Cause) -> bool:
    return cause.host.startswith("m") and not of_worker(cause) and is_lossy(cause)


@dataclass(frozen=True, eq=False)
class Row:
    name: str
    causes: tuple[Kind | Change, ...]
    harm: Harm
    scope: Callable[[Cause, Path], bool]
    after_s: float | None
    """How long the excuse outlasts its cause, or APPLIED."""
    page: str
    when: Callable[[Cause], bool] = lambda _: True
    avoided_s: float = inf
    """How soon after the cause's start balancers and names must prefer a sound server, if there is one."""
    shown_s: float = inf
    """How soon after the cause's start `status` must report a loss that goes on."""
    is_bypassed: bool = False
    """True if the swarm must work around the cause, so that `after_s` counts from its start."""
    is_partial: bool = False
    """True if only the share of probes may fail that the fault's loss explains (`lossy_links.py`)."""
    from_s: float = 0
    """How long the cause is harmless. This is a timer of the product, which `Pace` does not scale."""
    for_s: float = inf
    """After how long the cause counts as ended, likewise."""


_DEAD: Final = Harm.LOSS | Harm.HIDDEN
_NO_DNS: Final = Harm.DNS_WAITS | Harm.DNS_FAILS
_OFF_NETWORK: Final = _DEAD | Harm.RESET | _NO_DNS
_AWAY: Final = Kind.STOPPED, Kind.RESTARTING, Kind.PAUSED
_REPAIR_S: Final = 30 + NEWS_S
_STOPS_TUNNELS: Final = flushes("iptables", "ipsec-states", "ipsec-policies", "admission")
_BALANCING: Final = "network-reference.md#load-balancing"
_DETECTION: Final = "cluster.md#worker-failure-detection"
_FAILURES: Final = "concepts.md#failures"
_FLUSHES: Final = "security.md#firewall-flushes"
_PROBES: Final = "underlay-reference.md#probes"
_RESTARTED: Final = "cluster.md#restart-a-worker"
_RESTARTS: Final = "recovery.md#tasks-without-a-leader"
_WAIT: Final = "cluster-reference.md#node-wait"

# fmt: off
TABLE: Final = (
    # Commands and tasks
    Row("change not confirmed", (Change.COMMAND,), Harm.RULES, everywhere, APPLIED, _WAIT),
    Row("client ended", (Change.END, Change.CRASH), _OFF_NETWORK, from_subject, APPLIED, _BALANCING),
    Row("server ended", (Change.END,), _DEAD | Harm.RESET, to_subject, APPLIED, _BALANCING,
        avoided_s=BEFOREHAND),
    Row("server crashed", (Change.CRASH,), _DEAD | Harm.RESET, to_subject, APPLIED, _BALANCING,
        avoided_s=NEWS_S),
    Row("client hangs", (Change.HANG,), _OFF_NETWORK, from_subject, APPLIED, _BALANCING),
    Row("server hangs", (Change.HANG,), _DEAD | Harm.RESET, to_subject, APPLIED, "services.md#health-checks",
        avoided_s=3 + 5),  # the limit of `--check-often`, and the time allowed after it
    Row("client restarts", (Change.RESTART,), _OFF_NETWORK, from_subject, NEWS_S, _RESTARTS),
    Row("server restarts", (Change.RESTART,), _DEAD | Harm.RESET, to_subject, NEWS_S, _RESTARTS,
        avoided_s=NEWS_S),
    Row("name not resolved again", (Change.RESTART,), Harm.LOSS, from_subject_to_outside, APPLIED,
        "policy-reference.md"),
    Row("server stopping", (Change.STOP,), Harm.HIDDEN, to_subject, 0, _BALANCING),
    Row("server starting", (Change.START, Change.UNCHECKED_START), Harm.HIDDEN, to_subject, NEWS_S,
        "network-reference.md#dns"),
    Row("no health check", (Change.UNCHECKED_START,), Harm.LOSS, to_subject, 0.5,
        "services.md#health-checks"),
    Row("no health check", (Change.CONTAINER_START,), Harm.LOSS, to_subject, 2, "services.md#health-checks"),
    Row("failing update", (Change.COMMAND,), Harm.FAILED, to_named_service, 0, "services.md#rolling-updates",
        verb("service break")),
    Row("container ended", (Change.CONTAINER_END,), _OFF_NETWORK, at_subject, APPLIED, _WAIT),
    Row("node evicted", (Change.EVICTION,), _OFF_NETWORK | Harm.LAG | Harm.FAILED, on_host, APPLIED,
        "cluster.md#patch-all-hosts"),

    # Daemons. The kernel keeps forwarding without them.
    Row("resolver stopped", (Kind.STOPPED,), _NO_DNS, balanced_on_host, NEWS_S, _FAILURES, of_worker,
        shown_s=18),
    Row("resolver hangs", (Kind.PAUSED,), Harm.DNS_WAITS, balanced_on_host, 0, _FAILURES, of_worker,
        shown_s=18),
    Row("resolver restarts", (Kind.RESTARTING,), Harm.DNS_WAITS, balanced_on_host, 2,
        "performance.md#availability"),
    # No row of an absence excuses a planned stop that had to wait for the worker (`Judge.has_receipt`).
    Row("worker away", _AWAY, Harm.FROZEN, balanced_on_host, 10, _RESTARTED, of_worker),
    Row("worker away", _AWAY, Harm.DEMOTED, from_host, 10, _BALANCING, of_worker),
    Row("worker away", _AWAY, Harm.DEMOTED, to_host, 10, _BALANCING,
        lambda cause: of_worker(cause) and not is_announced(cause)),
    Row("worker trusted", (Kind.RESTARTING,), Harm.FROZEN, to_host, NEWS_S, _RESTARTED, is_announced,
        for_s=TRUSTED_S),
    Row("worker overdue", (Kind.RESTARTING,), Harm.DEMOTED, to_host, 10, _RESTARTED, is_announced,
        from_s=TRUSTED_S),
    Row("worker away", _AWAY, Harm.LAG, on_host, APPLIED, _RESTARTED, of_worker),
    Row("worker away", _AWAY, Harm.SILENCE, balanced_on_host, 0, _DETECTION, of_worker),
    Row("worker starved", (Change.STARVED,), Harm.DEMOTED, to_host, 2, _BALANCING),
    Row("manager away", (*_AWAY, Kind.OFF, Kind.CUT, Kind.IMPAIRED), Harm.LAG, to_new_task, APPLIED,
        "policy-reference.md#guarantees-and-limits", hinders_manager),
    Row("manager's disk", (Kind.DISK,), Harm.LAG, to_new_task, APPLIED,  # a worker's disk excuses nothing
        "policy-reference.md#guarantees-and-limits", hinders_manager),
    Row("gossip key restored", (Change.COMMAND,), Harm.DEMOTED | Harm.LAG, to_other_host, APPLIED,
        "recovery.md#restore", verb("swarm restore")),
    Row("workers not accepted", (Change.COMMAND,), _DEAD, to_other_host, APPLIED, "recovery.md#restore",
        lambda cause: verb("swarm restore")(cause) and "--keep-workers" not in cause.line),
    Row("keys restored", (Change.COMMAND,), Harm.LOSS, in_encrypted_tunnel, APPLIED,
        "recovery.md#restore", verb("swarm restore")),
    Row("engine down", (Change.ENGINE_DOWN,), Harm.LOSS | _NO_DNS, through_engine, APPLIED, "docker.md"),

    # Hosts
    Row("power lost", (Kind.OFF,), _OFF_NETWORK, on_host, APPLIED, "performance.md#availability",
        lambda cause: not verb("shutdown")(cause), avoided_s=NEWS_S, shown_s=18),
    Row("host shut down", (Kind.OFF,), _OFF_NETWORK, on_host, APPLIED, "cluster.md#shut-down-a-host",
        verb("shutdown"), avoided_s=BEFOREHAND, shown_s=18),
    Row("host off", (Kind.OFF,), Harm.SILENCE, balanced_on_host, 0, _DETECTION),
    Row("rules flushed", (Kind.FLUSHED,), Harm.LOSS | Harm.RESET, through_host_rules, NEWS_S, _FLUSHES,
        flushes("nftables")),
    Row("legacy rules flushed", (Kind.FLUSHED,), Harm.LOSS | Harm.RESET, through_host_rules, _REPAIR_S,
        _FLUSHES, flushes("iptables")),
    Row("tunnels flushed", (Kind.FLUSHED,), Harm.LOSS | Harm.RESET, in_esp_of_host, _REPAIR_S,
        "network-reference.md#repair", _STOPS_TUNNELS),
    Row("tunnels flushed", (Kind.FLUSHED,), Harm.DEMOTED, over_link, 40, _PROBES, _STOPS_TUNNELS),
    Row("new address", (Kind.FLUSHED,), _OFF_NETWORK | Harm.LAG, on_host, 30,
        "underlay-reference.md#address-changes", lambda cause: not verb("flush")(cause)),

    # Links
    Row("partition", (Kind.CUT,), Harm.LOSS, across_cut, 5, _PROBES, avoided_s=10, shown_s=25),
    Row("partition", (Kind.CUT,), Harm.HIDDEN, across_cut, APPLIED, "concepts.md"),
    Row("partition", (Kind.CUT,), Harm.DEMOTED, across_cut, 10, _PROBES),
    Row("partition", (Kind.CUT,), Harm.DEMOTED, to_host, APPLIED, _BALANCING),
    Row("partition", (Kind.CUT,), Harm.LAG, beside_cut, APPLIED, _WAIT),
    Row("partition", (Kind.CUT,), Harm.SILENCE, across_cut, 0, _DETECTION),
    Row("tunnels blocked", (Kind.BLOCKED,), Harm.LOSS, in_tunnel, 5, "performance.md#availability",
        avoided_s=10, shown_s=25),
    Row("tunnels blocked", (Kind.BLOCKED,), Harm.DEMOTED, over_link, 10, _PROBES),
    Row("ESP blocked", (Kind.ESP_BLOCKED,), Harm.LOSS, in_esp_of_host, 2, _PROBES, is_bypassed=True),
    Row("ESP blocked", (Kind.ESP_BLOCKED,), Harm.DEMOTED, over_link, 10, _PROBES, is_bypassed=True),
    Row("lossy link", (Kind.IMPAIRED,), Harm.LOSS | _NO_DNS, over_link, 1, "labs.md#the-network", is_lossy,
        is_partial=True),
    Row("lossy link", (Kind.IMPAIRED,), Harm.SILENCE, over_link, 0, _DETECTION, stalls_tcp),
    Row("lossy gossip", (Kind.IMPAIRED, Kind.GOSSIP_IMPAIRED, Kind.NARROWED), Harm.DEMOTED, over_link, 10,
        _BALANCING, is_lossy),
    Row("lossy gossip", (Kind.IMPAIRED, Kind.GOSSIP_IMPAIRED, Kind.NARROWED), Harm.LAG, over_link, APPLIED,
        _WAIT, is_lossy),
    Row("narrow link", (Kind.NARROWED,), Harm.SILENCE, over_link, 0, _DETECTION),
    Row("narrow link", (Kind.NARROWED,), Harm.FAILED, to_new_task_on_host, APPLIED,
        "underlay-reference.md#mtu"),

    # Workers that were silent for long enough to be marked down
    Row("node down", (Change.DOWN,), Harm.DEMOTED, on_host, APPLIED, _BALANCING),
    Row("node down", (Change.DOWN,), _OFF_NETWORK, at_container, APPLIED, "runtime-reference.md"),
    Row("task orphaned", (Change.ORPHANED,), _OFF_NETWORK, at_subject, APPLIED, _DETECTION,
        avoided_s=NEWS_S),
    Row("key missed", (Change.MISSED_KEY,), Harm.LOSS | Harm.DEMOTED, in_rekeyed_tunnel, APPLIED,
        "encryption-reference.md#deadline"),
)
# fmt: on


@dataclass(frozen=True, eq=False)
class Excuse:
    """A row that a cause has opened."""

    row: Row
    cause: Cause
    until: float

    def covers(self, path: Path, sent: float = -inf, finished: float = inf) -> bool:
        return self.cause.began <= finished and sent <= self.until and self.row.scope(self.cause, path)


def opened_by(causes: Iterable[Cause], applied: float, pace: Pace) -> Iterator[Excuse]:
    causes = list(causes)
    for row in TABLE:
        for cause in (each for each in causes if each.what in row.causes and row.when(each)):
            ended = min(cause.in_force if row.is_bypassed else cause.ended, applied)
            ended = min(ended, cause.in_force + row.for_s)
            until = applied if row.after_s is APPLIED else ended + pace.limit_s(row.after_s)
            if not row.from_s:
                yield Excuse(row, cause, until)
            elif cause.began + row.from_s < until:
                yield Excuse(row, replace(cause, began=cause.began + row.from_s), until)
