"""Hosts with a sick disk or a lossy link (docs/sick-hosts.md). `sick_drills.py` lines these actions up."""

from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, require_calm
from tests.explore.actions.paths import spans_workers
from tests.explore.actions.services import CrashTask
from tests.explore.model.state import Changes, Disk, Fault, Kind, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class BreakDisk(Action):
    """`disk break HOST full|read-only|stalled` needs `disks=1`, and no earlier change in the round."""

    verb, is_fault = "disk break", True

    def expect(self, model: Model, host: str, how: str) -> None:
        require_calm(model)
        require_unchanged(model.changes)
        setup, disk = model.setup, Disk(how)
        require(setup.disks and host in setup.hosts)
        if host in setup.manager_hosts:
            require(disk is Disk.STALLED or (disk is Disk.FULL and setup.managers == 1))
        model.faults.append(Fault(Kind.DISK, host, disk=disk))

    def perform(self, swarm: Swarm, host: str, how: str) -> dict[str, int]:
        from tests.explore.driver import sickness

        sickness.break_disk(swarm, host, Disk(how))
        return {"faults": 1}


def require_unchanged(changes: Changes) -> None:
    require(not (changes.faults or changes.edited or changes.replaced or changes.emptied))
    require(not (changes.lost_tasks or changes.barred or changes.rotating_root))


class NameDisk(Action):
    """`disk named` waits until `status` names the sick host and the cause."""

    verb, is_fault, needs_manager = "disk named", True, False

    def expect(self, model: Model) -> None:
        require(model.sick_disk)

    def perform(self, swarm: Swarm) -> dict[str, int]:
        from tests.explore.driver import sickness

        sickness.await_name(swarm)
        return {f"{swarm.model.sick_disk.disk} disks named": 1}


class AvoidDisk(Action):
    """`disk avoided` waits until new tasks, and the round's changes, have gone around the sick host."""

    verb, is_fault = "disk avoided", True

    def expect(self, model: Model) -> None:
        require(model.sick_disk and set(model.setup.workers) - {model.sick_disk.host, *model.drained})

    def perform(self, swarm: Swarm) -> dict[str, int]:
        from tests.explore.driver import sickness

        return sickness.await_avoidance(swarm)


class HealDisk(Action):
    """`disk heal` ends the fault, and waits until `status` no longer names it."""

    verb, is_fault, needs_manager = "disk heal", True, False

    def expect(self, model: Model) -> None:
        require(model.sick_disk)
        model.faults.remove(model.sick_disk)

    def perform(self, swarm: Swarm) -> None:
        from tests.explore.driver import sickness

        sickness.heal_disk(swarm)


class HangTasks(Action):
    """`task hang NAME...` makes a task of each service write to the stalled disk, and fail `--check-often`.

    Each must get a stand-in, or say why it waits if it is stateful. A name with no task there is skipped.
    """

    verb = "task hang"

    def expect(self, model: Model, *names: str) -> None:
        require((fault := model.sick_disk) and fault.disk is Disk.STALLED)
        for name in names:
            require(model.changes.spares(name))
            CrashTask().expect(model, name, "0")
            service = model.services[name]
            require(service.checks_often and (service.stateful or name in model.replaceable(fault.host)))

    def perform(self, swarm: Swarm, *names: str) -> dict[str, int]:
        from tests.explore.driver import sickness

        return sickness.hang(swarm, names)


class NameLoss(Action):
    """`loss named HOST` follows `impair HOST all 0.3 0`. It needs a network with tasks on all workers."""

    verb, is_fault = "loss named", True

    def expect(self, model: Model, host: str) -> None:
        require(model.faults == [Fault(Kind.IMPAIRED, host, loss=0.3)] and host in model.setup.remote_workers)
        require(any(spans_workers(model, each) for each in model.networks) and not model.changes.replaced)

    def perform(self, swarm: Swarm, host: str) -> dict[str, int]:
        from tests.explore.driver import sickness

        sickness.await_loss(swarm, host)
        return {"lossy links named": 1}
