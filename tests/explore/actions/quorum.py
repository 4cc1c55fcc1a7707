"""Drains that meet a stateful service of which some slots are down already."""

from typing import TYPE_CHECKING

from tests.explore.actions.absences import AwaitSilence, Maintain
from tests.explore.actions.action import Action, require_calm
from tests.explore.model.state import Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class DrainTwice(Action):
    """`drain twice FIRST SECOND resume|force` drains two workers, and in the end activates both.

    The second must keep the tasks that a quorum needs, until the first is active or its own drain is forced.
    """

    verb = "drain twice"

    def expect(self, model: Model, first: str, second: str, how: str) -> None:
        require_calm(model)
        require(first != second and {first, second} < set(model.setup.workers) and not model.drained)
        require(how in ("resume", "force"))
        Maintain().expect(model, first)
        Maintain().expect(model, second, "--force" * (how == "force"))

    def perform(self, swarm: Swarm, first: str, second: str, how: str) -> dict[str, int]:
        from tests.explore.driver import quorum

        return quorum.drain_twice(swarm, first, second, force=how == "force")


class DrainBesideSilence(Action):
    """`drain beside SILENT HOST SECONDS [early]` follows a fault that silences a worker, and drains another.

    That host must keep the tasks that a quorum needs for so many seconds, and is then activated.
    With `early`, the drain begins before the managers have marked the worker as down.
    """

    verb = "drain beside"

    def expect(self, model: Model, silent: str, host: str, seconds: str, early: str = "") -> None:
        require(silent != host and {silent, host} < set(model.setup.workers) and not model.drained)
        require(float(seconds) >= 0 and early in ("", "early"))
        AwaitSilence().expect(model, silent)
        model.changes.drained.add(host)

    def perform(self, swarm: Swarm, silent: str, host: str, seconds: str, early: str = "") -> dict[str, int]:
        from tests.explore.driver import quorum

        counts = {} if early else AwaitSilence().perform(swarm, silent)
        return counts | {
            "tasks held for silent nodes": quorum.drain_beside(swarm, silent, host, float(seconds))
        }
