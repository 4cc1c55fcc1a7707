"""Actions on volumes (docs/volumes.md)."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.actions.services import CrashTask, UpdateService, draw_replacement, mount, new_volume
from tests.explore.model.state import ENGINE_HOST, SLOT, Copies, EngineState, Model, require
from tests.explore.model.volumes import unused

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class RemoveVolume(Action):
    """`volume rm NAME` removes all copies of a volume that no service mounts."""

    verb, weight, feature = "volume rm", 1, "volumes"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(unused(model))}"

    def expect(self, model: Model, volume: str) -> None:
        require_calm(model)
        require(volume in unused(model) and SLOT not in volume)
        require(not model.changes.faults and not model.changes.evicted and not model.drained)
        model.volumes[volume] = Copies.RETIRED

    def perform(self, swarm: Swarm, volume: str) -> None:
        from tests.explore.driver import volumes

        volumes.remove(swarm, volume)


class ChooseCopy(Action):
    """`volume choose SERVICE` follows a restore that brings back a stopped stateful slot.

    If its volume has several copies, the slot must wait until this action has chosen the newest.
    """

    verb = "volume choose"

    def expect(self, model: Model, name: str) -> None:
        require(name in model.undecided)
        model.undecided.remove(name)

    def perform(self, swarm: Swarm, name: str) -> dict[str, int]:
        from tests.explore.driver import volumes

        return {"copies chosen": volumes.choose(swarm, name)}


class LoseVolume(Action):
    """`volume lose NAME return|accept` takes a single replica's volume away, and crashes its task.

    A stateful slot must wait until the volume returns, or an empty one is accepted. Others must warn.
    """

    verb, weight, feature = "volume lose", 1.5, "volumes"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = dice.pick(name for name, each in model.services.items() if each.volume and each.replicas == 1)
        yield f"{self.verb} {name} {dice.pick(['accept', *['return'] * model.services[name].stateful])}"

    def expect(self, model: Model, name: str, how: str) -> None:
        require_calm(model)
        require((service := model.services.get(name)) and service.volume and service.replicas == 1)
        require(not service.readonly and list(model.users(service.volume)) == [name])
        require(how == "accept" or (how == "return" and service.stateful))
        require(not model.changes.faults and not model.drained)
        CrashTask().expect(model, name, "0")

    def perform(self, swarm: Swarm, name: str, how: str) -> dict[str, int]:
        from tests.explore.driver import volumes

        volumes.lose(swarm, name, returns=how == "return")
        return {"vanished volumes judged": 1}


class Crowd(Action):
    """`service crowd NAME` gives a stateful service more replicas than nodes, until the last one waits."""

    verb, weight, feature = "service crowd", 1, "stateful"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        words = f"--network=name={dice.pick(model.networks)} --stateful {mount(new_volume(model))}"
        name, lines = draw_replacement(dice, model, words)
        yield from (*lines, f"{self.verb} {name}")

    def expect(self, model: Model, name: str) -> None:
        require_calm(model)
        require((service := model.services.get(name)) and service.stateful_option and service.volume)
        require(not service.has_volume_per_slot)
        UpdateService().expect(model, name, f"--replicas={len(model.eligible(service))}")
        model.previous.pop(name, None)

    def perform(self, swarm: Swarm, name: str) -> dict[str, int]:
        from tests.explore.driver import volumes

        count = len(swarm.model.eligible(service := swarm.model.services[name]))
        swarm.settle()
        swarm.command("service", "update", "-d", name, f"--replicas={count + 1}")
        volumes.await_refusal(swarm, "stateful_tasks_have_no_twins", name, count, service.volume)
        swarm.command("service", "update", "-d", name, f"--replicas={count}")
        return {"twins refused": 1}


class Namesake(Action):
    """`volume namesake NAME` gives Docker the volumes of a stateful service's slots, and of its next one.

    The slots that have data must restart on it. The next one must wait, because it cannot mount Docker's.
    """

    verb, weight, feature, needs_engine = "volume namesake", 2, "stateful", True

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        words = (
            f"--network=name={dice.pick(model.networks)} --stateful {mount(f'{new_volume(model)}-{SLOT}')}"
        )
        name, lines = draw_replacement(dice, model, words)
        yield from (*lines, f"{self.verb} {name}")

    def expect(self, model: Model, name: str) -> None:
        require_calm(model)
        require(model.setup.engine and model.engine is EngineState.UP)
        require((service := model.services.get(name)) and service.is_pinned and service.has_volume_per_slot)
        require(service.stateful_option and service.replicas == 1 and ENGINE_HOST in model.eligible(service))
        require(name not in model.previous and service.restart_limit is None)  # a crash would pause an update
        model.changes.lost_tasks[name] += 1
        model.crashes[service.serial] += 1
        model.changes.edited.add(name)

    def perform(self, swarm: Swarm, name: str) -> dict[str, int]:
        from tests.explore.driver import volumes

        volumes.meet_namesakes(swarm, name)
        return {"volumes of Docker's judged": 1}
