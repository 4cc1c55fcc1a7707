"""Tasks that fail while their worker has no leader. The action judges the swarm meanwhile."""

from typing import TYPE_CHECKING

from tests.explore.actions.action import Action
from tests.explore.actions.cluster import Restore
from tests.explore.model.restarts import is_alone, may_lose_address, must_restart
from tests.explore.model.state import Kind, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class FailTasks(Action):
    """`task fail HOST crash|sicken NAME...` fails a task of each service or job on a worker without a leader.

    Each must serve again in place, or stay down if its policy says so. A name with no task there is skipped.
    """

    verb, needs_manager = "task fail", False

    def expect(self, model: Model, host: str, how: str, *names: str) -> None:
        changes = model.changes
        require(how in ("crash", "sicken") and host in model.setup.workers and is_alone(model, host))
        require(not (changes.edited or changes.replaced or changes.emptied or changes.rotated))
        require(
            all(each.daemon or (each.kind is Kind.CUT and each in model.faults) for each in changes.faults)
        )
        for name in names:
            require(name in (*model.services, *model.running_jobs()) and changes.spares(name))
            require(how == "crash" or model.workloads[name].checks_often)
            require(not may_lose_address(model, name, host))
            self._expect_failure(model, name, host)

    def _expect_failure(self, model: Model, name: str, host: str) -> None:
        service = model.workloads[name]
        model.crashes[service.serial] += 1
        is_allowed = service.restart_limit is None or model.crashes[service.serial] <= service.restart_limit
        if must_restart(model, name, host):
            require(is_allowed)  # otherwise it depends on which slots failed before
            model.changes.restarted[name, host] += 1
            return
        model.changes.lost_tasks[name] += 1
        if not is_allowed:
            require(not service.is_job)
            model.exhausted.add(name)

    def perform(self, swarm: Swarm, host: str, how: str, *names: str) -> dict[str, int]:
        from tests.explore.driver import restarts

        return restarts.fail(swarm, host, names, sicken=how == "sicken")


class RestoreLate(Restore):
    """`swarm restore-late HOST WORKER NAME...` is `swarm restore` of a sole manager, by a slow operator.

    While the workers wait to be accepted, a task of each service crashes on one, as in `task fail`.
    """

    verb, weight = "swarm restore-late", 0  # `restart_drills.py` draws it

    def expect(self, model: Model, host: str, worker: str, *names: str) -> None:
        # The backup has every task, so that stateful ones and those with a fixed address restart too.
        require(model.setup.managers == 1 and model.backup and not model.backup.stale)
        require(all(name in model.services and model.services[name].restart_limit is None for name in names))
        FailTasks().expect(model, worker, "crash", *names)
        super().expect(model, host)

    def perform(self, swarm: Swarm, host: str, worker: str, *names: str) -> dict[str, int]:
        from tests.explore.driver import restarts

        return restarts.fail_before_acceptance(swarm, host, worker, names)
