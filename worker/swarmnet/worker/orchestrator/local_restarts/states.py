"""The states of a service's task on its worker, and the steps that choose one when the task has ended.

    Starting ─► Running ─► its end ─► Reported
        ▲                     │           ▲  a leader answers, or an obstacle appears
        │                     ▼           │
        └───────────────── Due ◄─ Delayed ◄─ Examining      the end is withheld

Each pass decides about an ended task afresh, so a reported end is withheld again if the leader is lost.
"""

from collections.abc import Collection
from dataclasses import dataclass

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.core.orchestrator.leader_contact import Connected, Contact, Refused, Unconfirmed, must_run_once
from swarmnet.worker.orchestrator.local_restarts.history import MIN_DELAY_S, History


@dataclass(frozen=True, slots=True)
class Starting:
    """The task has not run yet, or is about to run again."""


@dataclass(frozen=True, slots=True)
class Running:
    """The task runs, and its history has the time of its start."""


@dataclass(frozen=True, slots=True)
class Reported:
    """The task has ended, and stays down. The next leader hears of the end."""

    obstacle: str = ""
    """Why the worker does not restart it; empty if that is not up to the worker."""


@dataclass(frozen=True, slots=True)
class Examining:
    """The task restarts unless its mounts turn out to be shared."""


@dataclass(frozen=True, slots=True)
class Delayed:
    """The task restarts at `due_at`, unless a leader answers first."""

    due_at: float


@dataclass(frozen=True, slots=True)
class Due:
    """The task starts as soon as it has a sandbox. A pass that began before `due_at` has made none."""

    due_at: float


Withheld = Examining | Delayed | Due
State = Starting | Running | Reported | Withheld


@dataclass(frozen=True, slots=True)
class End:
    """What the worker knows of an ended task."""

    task: types.Task
    status: TaskStatus
    history: History
    earlier_attempts: types.RestartAttempts
    blob_ids: Collection[str]
    is_wanted: bool
    """False if the task was told to stop, or the host is leaving or shutting down."""
    shared_storage: str | None
    """A description of the task's shared storage, "" if it has none, or None until that is known."""
    pinged_at: float
    """When the worker began to test its session, after the end. Now, if it has not begun."""
    is_ping_answered: bool


@dataclass(frozen=True, slots=True)
class Situation:
    """What holds for all of a worker's tasks. `boot_time` is the zero of `now` in Unix time."""

    contact: Contact
    searched_until: float
    """When the worker will have looked for a leader long enough."""
    now: float
    boot_time: float


def decide(end: End, situation: Situation) -> Reported | Withheld:
    """Return the state of an ended task."""
    if not end.is_wanted or isinstance(situation.contact, Refused):
        return Reported()
    if _is_up_to_leader(end, situation.contact):
        return Reported()
    if obstacle := _restore_obstacle(end.task, situation.contact) or _own_obstacle(end, situation):
        return Reported(obstacle)
    # Managers beyond a partition may have started a second writer on shared storage.
    if end.shared_storage is None:
        return Examining()
    if end.shared_storage:
        return Reported(end.shared_storage)
    due_at = _due_at(end, situation)
    return Due(due_at) if situation.now >= due_at else Delayed(due_at)


def _is_up_to_leader(end: End, contact: Contact) -> bool:
    """Report whether the session's leader may know of the end already, or has answered since.

    A dead connection looks alive for seconds, and an end that was sent into it may still arrive.
    """
    return isinstance(contact, Connected) and (end.history.was_reported or end.is_ping_answered)


def _own_obstacle(end: End, situation: Situation) -> str:
    """Return what in the task's spec or past keeps it down, or ""."""
    return end.history.obstacle(
        end.task,
        end.status,
        earlier=end.earlier_attempts,
        blob_ids=end.blob_ids,
        boot_time=situation.boot_time,
    )


def _restore_obstacle(task: types.Task, contact: Contact) -> str:
    """Return why a restored swarm may run the task's slot elsewhere, or "".

    A leader starts no successor of such a task while it has the task on a silent node. But it cannot wait
    for one that is newer than its backup.
    """
    if isinstance(contact, Unconfirmed) and must_run_once(task.spec) and task.meta.id not in contact.expected:
        return "the restored swarm does not expect it on this node, and it must never run twice"
    return ""


def _due_at(end: End, situation: Situation) -> float:
    """Return the end of the task's restart delay, or later if a leader still has time to answer."""
    due_at = max(end.history.due_at(end.task), situation.searched_until)
    if isinstance(situation.contact, Connected):  # however old the end
        return max(due_at, end.pinged_at + MIN_DELAY_S)
    return due_at
