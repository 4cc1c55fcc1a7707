"""A service with its task counts and health, as the API and the metrics report it."""

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.modes import is_job, max_concurrent
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.service_health import service_health
from swarmnet.core.orchestrator.slots import jobs
from swarmnet.core.orchestrator.tasks import is_running
from swarmnet.core.store.state import State


def service_view(state: State, service: types.Service, now_s: float) -> control.ServiceView:
    view = _counted(state, service)
    tasks = state.get_index(Placement).tasks_of(service.meta.id).values()
    view.health.CopyFrom(service_health(view, tasks, now_s))
    return view


def _counted(state: State, service: types.Service) -> control.ServiceView:
    placement = state.get_index(Placement)
    if service.spec.mode == types.SERVICE_MODE_REPLICATED:
        running = sum(placement.service_load(service.meta.id).running.values())
        return control.ServiceView(service=service, desired=service.spec.replicas, running=running)
    tasks = placement.tasks_of(service.meta.id).values()
    wanted = [task for task in tasks if task.desired_state == types.TASK_STATE_RUNNING]
    wanted = [task for task in wanted if not task.unreachable]  # a global service does not wait for these
    wanted = [task for task in wanted if placement.serving_predecessor(task) is None]
    if is_job(service.spec):
        done = jobs.completed(service, tasks)
        unfinished = sum(jobs.is_unfinished(task, state.get(types.Node, task.node_id)) for task in wanted)
        left = service.spec.replicas - done if service.spec.replicas else unfinished
        return control.ServiceView(
            service=service,
            desired=min(left, max_concurrent(service.spec) or left),
            running=sum(map(is_running, wanted)),
            completed=done,
        )
    return control.ServiceView(service=service, desired=len(wanted), running=sum(map(is_running, wanted)))
