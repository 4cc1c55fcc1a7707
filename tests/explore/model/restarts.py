"""When a worker without a leader must restart a failed task, and when it must not (docs/recovery.md)."""

from typing import Final

from tests.explore.model import causes
from tests.explore.model.history import Round
from tests.explore.model.routes import Route
from tests.explore.model.slots import Run, specs
from tests.explore.model.state import Endpoint, Kind, Model

_LEAST_DELAY_S: Final = 3.0
SERVES_AGAIN_S: Final = 1 + 5 + causes.LAUNCH_S + 1
"""From a task's end: its service's delay, the worker's allowance, its start and its next health check."""


def is_alone(model: Model, worker: str) -> bool:
    """Report whether the worker runs, and surely cannot reach a leader."""
    managers = model.setup.manager_hosts
    running = [each for each in managers if _runs(model, each, "manager")]
    is_cut_off = all(_are_separated(model, worker, each) for each in running)
    return _runs(model, worker, "worker") and (2 * len(running) <= len(managers) or is_cut_off)


def _runs(model: Model, host: str, daemon: str) -> bool:
    return not any(e.host == host and (e.daemon == daemon or e.kind is Kind.OFF) for e in model.faults)


def _are_separated(model: Model, one: str, other: str) -> bool:
    return any(each.separates(one, other) for each in model.faults)


def must_restart(model: Model, name: str, host: str) -> bool:
    """Report whether the policy covers one more failure of the task that `task fail` chooses."""
    service = model.workloads[name]
    has_attempts = (
        service.restart_limit is None or model.changes.restarted[name, host] < service.restart_limit
    )
    return has_attempts and not service.is_job and not service.has_shared_store


def _may_be_replaced(model: Model, name: str, host: str) -> bool:
    service = model.workloads[name]
    may_move = not service.stateful and service.replicas is not None and model.eligible(service) != [host]
    return may_move and bool(model.serving_manager())


def may_lose_address(model: Model, name: str, host: str) -> bool:
    """Report whether a replacement may take the task's fixed address, which ends the task for good."""
    return name in model.services and bool(model.services[name].fixed) and _may_be_replaced(model, name, host)


def must_know(model: Model, host: str, task: Endpoint) -> bool:
    """Report whether a host must learn at once that the task is back."""
    # A scheduled rotation of the gossip key goes on without a worker that is down.
    may_miss_key = model.serving_manager() and model.key_period_s < Model.key_period_s
    if may_miss_key or _may_be_replaced(model, task.owner, task.host):
        return host == task.host
    return _runs(model, host, "worker") and not _are_separated(model, host, task.host)


def must_reach(model: Model, route: Route, task: Endpoint) -> bool:
    """Report whether some connections on the route must get to the restarted task."""
    balancer = route.via or route.source.host
    if not (
        task in route.preferred(model) and route.verdict(model).passes and must_know(model, balancer, task)
    ):
        return False
    # Balancers prefer other tasks to one whose worker is down, or has just been away.
    is_demoted = {balancer, task.host} & model.changes.faulty and (
        balancer != task.host or model.serving_manager()
    )
    return len(route.servers) == 1 or not is_demoted


def restart_mistake(round_: Round, run: Run) -> str:
    """Return the rule that a task broke by running again."""
    name, last, services = run.slot.service, run.earlier[-1], [each for _, each in specs(round_, run)]
    failures = causes.crashes(round_.steps, name) + causes.repaired_failures(round_.steps, name, run.host)
    repeats = sum(each.started >= round_.steps[0].began for each in (*run.earlier[1:], run))
    outages = (e for e in causes.of_faults(round_.steps) if (e.what, e.host) == (Kind.OFF, run.host))
    gaps = round_.lives[run.task].gaps if run.task in round_.lives else ()
    rules = {
        "on another node": run.node != last.node,
        "beside its earlier run": last in run.beside,
        "although it is a job's": any(each.is_job for each in services),
        "on shared storage": any(each.has_shared_store for each in services),
        "beyond its restart policy": all(
            each.restart_limit is not None and len(run.earlier) > each.restart_limit for each in services
        ),
        "after a reboot": any(last.started < each.in_force < run.started for each in outages),
        "more often than it failed": repeats > sum(each <= run.started for each in failures),
        "although its worker had a leader": not round_.may_lack_leader(run.host, run.started),
        "before its delay": any(each.restarted - each.alive < _LEAST_DELAY_S for each in gaps),
    }
    return next((text for text, is_broken in rules.items() if is_broken), "")
