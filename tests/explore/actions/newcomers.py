"""New tasks beside a worker that stalls or restarts. These actions use services of their own."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.actions.interludes import expect_interlude
from tests.explore.model.excuses import JOIN_S, NEWS_S
from tests.explore.model.interludes import longest_s, split_interlude
from tests.explore.model.state import Kind, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm

_STALLS_S: Final = (2, 4)


class _Trial(Action):
    """`VERB HOST OTHER [INTERLUDE]` has its clients on the first host, and its servers on the other."""

    def expect(self, model: Model, host: str, other: str, *words: str) -> None:
        require_calm(model)
        require(host != other and {host, other} <= set(model.setup.workers) - set(model.drained))
        require(not expect_interlude(model, words))


class ConnectFirst(_Trial):
    """`first connection` starts a node's first tasks on a network, which look up and connect only once."""

    verb, weight = "first connection", 1

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        host, other = dice.sample(model.setup.workers, 2)
        yield f"{self.verb} {host} {other}" + f" --stall={other}:{dice.pick(_STALLS_S)}" * dice.chance(0.7)

    def expect(self, model: Model, host: str, other: str, *words: str) -> None:
        super().expect(model, host, other, *words)
        if interlude := split_interlude(words)[1]:  # the worker must have caught up within the tasks' wait
            require(interlude.kind is Kind.PAUSED and interlude.seconds + NEWS_S <= JOIN_S)

    def perform(self, swarm: Swarm, host: str, other: str, *words: str) -> dict[str, int]:
        from tests.explore.driver import newcomers

        return newcomers.connect_first(swarm, host, other, split_interlude(words)[1])


class ReuseAddress(_Trial):
    """`address reuse` frees an address in a full subnet. Its next task must get no request for the last."""

    verb, weight = "address reuse", 0.5

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        host, other = dice.sample(model.setup.workers, 2)
        option = dice.pick(["stall", "restart"])
        yield f"{self.verb} {host} {other} --{option}={host}:{longest_s(model.setup):g}"

    def perform(self, swarm: Swarm, host: str, other: str, *words: str) -> dict[str, int]:
        from tests.explore.driver import newcomers

        return newcomers.reuse_address(swarm, host, other, split_interlude(words)[1])
