"""The schedule of key rotations."""

from typing import TYPE_CHECKING

from tests.explore.actions.action import Action
from tests.explore.model.state import Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class ShortenPeriod(Action):
    """`key period SECONDS` makes all keys rotate that often, which excuses nothing."""

    verb = "key period"

    def expect(self, model: Model, seconds: str) -> None:
        require(60 <= int(seconds) < model.key_period_s and not model.setup.soak)
        model.key_period_s = int(seconds)

    def perform(self, swarm: Swarm, seconds: str) -> None:
        swarm.command("swarm", "update", f"--key-rotation-period={seconds}s")
