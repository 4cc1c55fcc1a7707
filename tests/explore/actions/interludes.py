"""The option by which a worker stalls or restarts within a watched action."""

from collections.abc import Sequence

from tests.explore.actions.action import Dice, require_calm
from tests.explore.model.interludes import longest_s, split_interlude
from tests.explore.model.state import Model, require


def draw_interlude(dice: Dice, model: Model, leaving: str = "", share: float = 0.6) -> str:
    """Return the end of a line, or an empty string."""
    if model.faults or not dice.chance(share):
        return ""
    host, longest = dice.pick(set(model.setup.workers) - {leaving}), longest_s(model.setup)
    option, seconds = dice.pick([("stall", 3), ("stall", longest), ("stall", longest), ("restart", 4)])
    return f" --{option}={host}:{seconds:g}{dice.pick(['', '', '', ':1', ':3', ':5'])}"


def expect_interlude(model: Model, words: Sequence[str], leaving: str = "") -> list[str]:
    """Add the line's interlude to the model, if it has one, and return the other arguments."""
    others, interlude = split_interlude(words)
    if interlude:
        require_calm(model)
        require(interlude.host != leaving)
        interlude.expect(model)
    return others
