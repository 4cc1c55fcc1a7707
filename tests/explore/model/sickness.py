"""What the swarm must do and report while a host is sick, but not dead (docs/sick-hosts.md)."""

from enum import StrEnum
from typing import Final, NamedTuple

from tests.explore.model.causes import Step
from tests.explore.model.history import Round
from tests.explore.model.state import Disk, Kind, Model, require

DISK_NAMED_S: Final = 30.0
"""The time in which `status` names a disk's fault, and in which it stops doing so."""
LOSS_NAMED_S: Final = 120.0
LOSS_CLEARED_S: Final = 120.0
"""The longest time without a gap that the condition needs (docs/underlay-reference.md, "Packet loss")."""
TABLE_NAMED_S: Final = 30.0
TABLE_CLEARED_S: Final = 60 + TABLE_NAMED_S
"""The report of a nearly full conntrack table outlasts its cause by a minute (docs/network-reference.md)."""
NEW_TASKS_S: Final = 20.0
STAND_IN_S: Final = 3 + 10 + 30
"""From a task's hang: its health check's limit, its grace period, and the time allowed after SIGKILL."""

_WITHOUT_SPACE: Final = ("disk named", "disk heal", "wait", "service rm", "job rm", "job finish")
_BESIDE_SICK_DISK: Final = (
    *(*_WITHOUT_SPACE, "disk avoided", "task hang", "task crash", "job create", "files give"),
    *(
        "service create",
        "service update",
        "service rollback",
        "network create",
        "network update",
        "key rotate",
    ),
)
"""The other verbs wait for the whole swarm, or inject a second fault."""
_BESIDE_FULL_TABLE: Final = set(_BESIDE_SICK_DISK) - {"disk named", "disk heal", "disk avoided", "task hang"}


class Condition(StrEnum):
    CANNOT_RUN_TASKS = "has a disk fault, or cannot run tasks for another reason"
    UNKILLABLE_TASK = "has an unkillable task"
    PACKET_LOSS = "loses packets"
    WRONG_SOURCE = "drops frames for their source address"
    CONNTRACK_NEARLY_FULL = "has a nearly full conntrack table"
    CONNTRACK_FULL = "drops flows for lack of conntrack entries"


class Report(NamedTuple):
    """A condition that the managers list."""

    host: str
    condition: Condition
    peer: str = ""
    subject: str = ""

    def __str__(self) -> str:
        return " ".join(filter(None, self))


def constrain(before: Model, verb: str) -> None:
    """Raise Inapplicable unless the model knows the verb's result beside a sick disk or a full table."""
    require(not before.changes.full_table or verb in _BESIDE_FULL_TABLE)
    if fault := before.sick_disk:
        lacks_space = fault.disk is Disk.FULL and fault.host in before.setup.manager_hosts
        require(verb in (_WITHOUT_SPACE if lacks_space else _BESIDE_SICK_DISK))


def unhindered(model: Model, host: str) -> list[str]:
    """Return the services that must finish their changes while the host's disk is sick."""
    if host not in model.setup.workers:
        return list(model.services)
    movable = model.replaceable(host)
    return [
        name
        for name, each in model.services.items()
        if name in movable or (each.replicas is None and not each.volume)
        if not each.has_host_port  # a postponed task of another service may hold the port
    ]


def must_stay(model: Model, name: str, host: str) -> bool:
    """Report whether updates must leave the service's tasks on the sick host, for lack of another place."""
    service, changes = model.services[name], model.changes
    is_bound = service.replicas is None or service.volume or model.eligible(service) == [host]
    may_go = changes.lost_tasks[name] or any(each == name for each, _ in changes.barred)
    return bool(is_bound) and not may_go and not service.has_host_port


def had_sick_disk(round_: Round, host: str) -> bool:
    return any(_explains(each, Report(host, Condition.CANNOT_RUN_TASKS)) for each in round_.steps)


def has_cause(round_: Round, report: Report, first_seen: float) -> bool:
    return any(each.began <= first_seen and _explains(each, report) for each in round_.steps)


def _explains(step: Step, report: Report) -> bool:
    if report.condition is Condition.WRONG_SOURCE:
        return False  # no router of a lab has two addresses at once
    if report.condition is Condition.CONNTRACK_FULL:
        return False  # `table fill` leaves room
    if report.condition is Condition.CONNTRACK_NEARLY_FULL:
        name = step.model.changes.full_table
        return (report.host, report.subject) == (
            name,
            "other programs",
        ) or report.subject == f"service {name}"
    if report.condition is Condition.PACKET_LOSS:
        ends = report.host, report.peer
        return any(e.kind is Kind.IMPAIRED and e.loss > 0 and e.host in ends for e in step.model.faults)
    fault = step.model.sick_disk
    disk = fault.disk if fault and fault.host == report.host else None
    if report.condition is Condition.UNKILLABLE_TASK:
        return disk is Disk.STALLED
    return disk is not None or (step.line, report.host) == ("disk fill", "w1")
