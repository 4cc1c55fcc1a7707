"""Conntrack tables that are nearly full."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.model.state import Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class FillTable(Action):
    """`table fill HOST|SERVICE` keeps a host's or a task's table over 80% full until the check.

    `status` must name the host and the user. It is no fault, so it excuses no lost probe and no lost task.
    """

    verb, weight = "table fill", 3

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.setup.workers if dice.chance(0.6) else model.services)}"

    def expect(self, model: Model, name: str) -> None:
        require_calm(model)
        setup = model.setup
        require(not (setup.emulated or setup.qemu or setup.soak or model.changes.faults))
        require(name in setup.workers or (name in model.services and model.task_count(model.services[name])))
        model.changes.full_table = name

    def perform(self, swarm: Swarm, name: str) -> dict[str, int]:
        from tests.explore.driver import tables

        return {"full tables named": tables.fill(swarm, name)}
