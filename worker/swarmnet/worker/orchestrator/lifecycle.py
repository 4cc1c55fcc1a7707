"""The life of one run of a task, as a pure state machine.

`step` returns the state after an event, and `work_for` the work that must be under way in a state.
"""

from copy import copy
from dataclasses import dataclass, replace
from enum import Enum, IntEnum, auto
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.worker.orchestrator.task_spec import has_ended

NEVER_STARTED: Final = "stopped before it started"
_UNKILLABLE: Final = "its processes outlive SIGKILL, as on a stalled disk or a dead mount"
_DISCONNECTED: Final = "stopped because it had lost its network namespace"


class Phase(IntEnum):
    """How far a run has come. As an event, a phase asks to be entered."""

    UNCONFIRMED = auto()  # a previous worker may have started the task in an engine that is silent
    FETCHING = auto()  # only the image is being prepared, so a stop ends the task at once
    CREATING = auto()  # files are being written, but nothing can run yet
    LAUNCHING = auto()  # processes may exist, but cannot be signalled yet
    STARTED = auto()
    FAILING = auto()  # unhealthy or dying, so it must get no more clients
    ABORTING = auto()  # its start was given up, but could still go on to run the command
    HELD = auto()  # exited during a host shutdown; a reported end could bring a replacement to this host
    ENDED = auto()


class Goal(IntEnum):
    """What the worker wants of a run. As an event, a goal overrides those listed before it."""

    RUN = auto()
    FAIL_DISCONNECTED = auto()
    STOP = auto()
    FORGET = auto()


class Work(Enum):
    START = auto()
    DETECT_STALL = auto()
    ABANDON_IF_STUCK = auto()
    ABORT = auto()
    WATCH = auto()
    RECORD_STOP = auto()
    STOP = auto()
    DETECT_UNKILLABLE = auto()
    FINISH = auto()
    REMOVE = auto()


@dataclass(frozen=True, slots=True)
class Adopted:
    status: TaskStatus


@dataclass(frozen=True, slots=True)
class Progress:
    message: str = ""
    reason: types.TaskReason.ValueType = types.TASK_REASON_UNSPECIFIED


@dataclass(frozen=True, slots=True)
class Observed:
    is_serving: bool
    container_id: str = ""


@dataclass(frozen=True, slots=True)
class Unhealthy:
    message: str


@dataclass(frozen=True, slots=True)
class HostFault:
    """The event that the host keeps the run from reaching its command."""

    message: str
    reason: types.TaskReason.ValueType = types.TASK_REASON_UNSPECIFIED


@dataclass(frozen=True, slots=True)
class Unkillable:
    """The event that the run's processes have outlived SIGKILL."""


@dataclass(frozen=True, slots=True)
class Exited:
    """The event that the run has no process left, and will get none."""

    result: TaskStatus
    during_shutdown: bool = False


Event = Phase | Goal | Adopted | Progress | Observed | Unhealthy | HostFault | Unkillable | Exited

_NEXT: Final = {
    Phase.UNCONFIRMED: {Phase.FETCHING},
    Phase.FETCHING: {Phase.CREATING},
    Phase.CREATING: {Phase.LAUNCHING, Phase.FETCHING},
    Phase.LAUNCHING: {Phase.STARTED, Phase.FETCHING},  # back, after an engine's outage undid the start
    Phase.STARTED: {Phase.FAILING},
}


@dataclass(frozen=True, slots=True)
class Life:
    status: TaskStatus
    phase: Phase
    goal: Goal = Goal.RUN
    held: TaskStatus | None = None
    """The unreported result, in the phases ABORTING and HELD."""

    @property
    def is_withdrawn(self) -> bool:
        return self.phase in (Phase.FAILING, Phase.ABORTING, Phase.HELD)

    @property
    def is_starting(self) -> bool:
        return Phase.FETCHING <= self.phase <= Phase.STARTED and self.status.state != types.TASK_STATE_RUNNING

    @property
    def is_ending(self) -> bool:
        """True if the run may have processes, and they are expected to exit."""
        is_stopping = self.phase is Phase.STARTED and self.goal is not Goal.RUN
        return is_stopping or self.phase in (Phase.FAILING, Phase.ABORTING)


def step(life: Life, event: Event) -> Life:
    """Return the state after an event. An event that does not fit the state changes nothing."""
    if life.phase is Phase.ENDED:
        return replace(life, goal=Goal.FORGET) if event is Goal.FORGET else life
    if isinstance(event, Unhealthy | HostFault | Unkillable):
        return _after_fault(life, event)
    if life.held is not None:
        return (_release if life.phase is Phase.HELD else _abort)(life, life.held, event)
    return _advance(life, event)


def _advance(life: Life, event: Event) -> Life:
    match event:
        case Goal():
            life = replace(life, goal=max(life.goal, event))
        case Phase.LAUNCHING if life.goal is not Goal.RUN:
            return life
        case Phase() if event in _NEXT.get(life.phase, ()):
            life = replace(life, phase=event)
        case Adopted(status) if life.phase <= Phase.FETCHING:
            life = replace(life, status=status, phase=Phase.STARTED)
            return _end(life, status) if has_ended(status) else life
        case Progress() | Observed():
            return replace(life, status=_status_after(life, event))
        case Exited(result, during_shutdown=True) if life.goal is Goal.RUN:
            return replace(life, phase=Phase.HELD, held=result)
        case Exited(result):
            return _end(life, result)
    return _end(life, TaskStatus()) if life.phase is Phase.FETCHING and life.goal is not Goal.RUN else life


def work_for(life: Life) -> list[Work]:
    """Return the work that the state calls for, in the order in which to begin it."""
    is_stopping = life.goal is not Goal.RUN
    needed = {
        Work.START: life.phase < Phase.STARTED,
        Work.DETECT_STALL: life.is_starting,
        Work.ABORT: life.phase is Phase.ABORTING,
        Work.ABANDON_IF_STUCK: life.phase is Phase.CREATING and is_stopping,
        Work.WATCH: life.phase in (Phase.STARTED, Phase.FAILING),
        Work.RECORD_STOP: life.goal >= Goal.STOP,
        Work.STOP: life.phase in (Phase.STARTED, Phase.FAILING) and is_stopping,
        Work.DETECT_UNKILLABLE: life.is_ending and not life.status.unkillable,
        Work.FINISH: life.phase is Phase.ENDED,
        Work.REMOVE: life.phase is Phase.ENDED and life.goal is Goal.FORGET,
    }
    return [work for work, is_needed in needed.items() if is_needed]


def _after_fault(life: Life, event: Unhealthy | HostFault | Unkillable) -> Life:
    status = copy(life.status)
    status.state, status.reason = max(status.state, types.TASK_STATE_PREPARING), types.TASK_REASON_UNSPECIFIED
    match event:
        case HostFault(message, reason) if life.is_starting:
            result = TaskStatus(
                state=types.TASK_STATE_REJECTED, message=message, reason=reason, host_fault=True
            )
            if life.phase < Phase.LAUNCHING:
                return _end(life, result)
            return replace(life, phase=Phase.ABORTING, held=result)
        case Unhealthy(message) if life.phase is Phase.STARTED:
            status.message = message
        case Unkillable() if life.is_ending:
            status.message, status.unkillable = _UNKILLABLE, True
        case _:
            return life
    return replace(life, status=status, phase=max(life.phase, Phase.FAILING))


def _abort(life: Life, result: TaskStatus, event: Event) -> Life:
    if isinstance(event, Goal):
        return replace(life, goal=max(life.goal, event))
    return _end(life, result) if isinstance(event, Exited) else life


def _release(life: Life, result: TaskStatus, event: Event) -> Life:
    """End a held task once it is no longer wanted. A result that the shutdown did not cause stands."""
    if not isinstance(event, Goal) or event is Goal.RUN:
        return life
    return step(_end(replace(life, goal=event) if result.host_restarted else life, result), event)


def _status_after(life: Life, event: Progress | Observed) -> TaskStatus:
    status = copy(life.status)
    is_starting = life.goal is Goal.RUN and status.state != types.TASK_STATE_RUNNING
    status.state = max(status.state, types.TASK_STATE_PREPARING)
    if isinstance(event, Progress):
        if life.phase is Phase.FAILING and status.message and not status.reason:
            return status  # the cause of the failure stays
        if is_starting or not event.reason:  # only the steps of a start have reasons
            status.message, status.reason = event.message, event.reason
        return status
    status.container_id = event.container_id
    if event.is_serving and life.phase is Phase.STARTED:
        status.state = types.TASK_STATE_RUNNING
        if is_starting or status.reason:  # the explanation of a slow stop stays
            status.message, status.reason = "", types.TASK_REASON_UNSPECIFIED
    return status


def _end(life: Life, result: TaskStatus) -> Life:
    if life.goal is Goal.RUN:
        end = copy(result)
    elif life.goal is Goal.FAIL_DISCONNECTED:
        end = TaskStatus(state=types.TASK_STATE_FAILED, message=_DISCONNECTED)
    else:
        message = NEVER_STARTED if life.phase < Phase.STARTED else ""
        end = TaskStatus(state=types.TASK_STATE_SHUTDOWN, message=message, exit_code=result.exit_code)
    end.task_id, end.container_id = life.status.task_id, life.status.container_id
    return Life(end, Phase.ENDED, life.goal)
