"""Drains, changed constraints and shutdowns that are watched to their end, under requests."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.actions.hosts import ManagersAway
from tests.explore.actions.interludes import draw_interlude, expect_interlude
from tests.explore.actions.nodes import SetAvailability
from tests.explore.actions.power import ShutDown
from tests.explore.actions.services import draw_replacement
from tests.explore.model.interludes import split_interlude
from tests.explore.model.state import PORT_KEYS, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


def _draw_crowd(dice: Dice, model: Model, host: str) -> tuple[str, list[str]]:
    """Return a service, and often the lines that create it with all its tasks on the host."""
    if dice.chance(0.4):
        return dice.pick(model.services), []
    rule, order = f"node.hostname=={host}", dice.pick(["start-first", "stop-first"])
    words = f"--network=name={dice.pick(model.networks)} --allow-from=* --check-port --constraint={rule}"
    replicas = dice.pick([1, 1, 2, 2, 3, 3, 8])  # a quarter of the last is more than one
    words += f" --replicas={replicas} --update-order={order} --update-parallelism={dice.randint(0, 2)}"
    words += " --stateful" * (order == "stop-first" and dice.chance(0.4, "stateful"))
    key = dice.pick(each for each in PORT_KEYS if not model.publisher(each)[0])  # so that it has clients
    words += f" --publish=published={key.number},protocol={key.protocol},target=80,mode=ingress,"
    words += "client-address=default,from=any,host-ip=any"
    name, lines = draw_replacement(dice, model, words)
    return name, [*lines, "wait 1", f"service update {name} --constraint-rm={rule}"]


class Drain(Action):
    """`node drain HOST [INTERLUDE]` drains with --wait."""

    verb, weight, feature = "node drain", 2.5, "drains"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        host = dice.pick(model.setup.workers)
        yield from (
            *_draw_crowd(dice, model, host)[1],
            f"{self.verb} {host}{draw_interlude(dice, model, host)}",
        )
        yield from [f"node update {host} --availability=active"] * dice.chance(0.7)

    def expect(self, model: Model, host: str, *words: str) -> None:
        require_calm(model)
        require(not expect_interlude(model, words, host))
        SetAvailability().expect(model, host, "--availability=drain")

    def perform(self, swarm: Swarm, host: str, *words: str) -> dict[str, int]:
        from tests.explore.driver import evictions

        return evictions.drain(swarm, host, split_interlude(words)[1])


class Evict(Action):
    """`service evict NAME HOST label|constraint` changes either until the service has left the host."""

    verb, weight = "service evict", 2

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name, lines = _draw_crowd(dice, model, host := dice.pick(model.setup.workers))
        yield from (*lines, f"{self.verb} {name} {host} {dice.pick(['label', 'constraint'])}")

    def expect(self, model: Model, name: str, host: str, how: str) -> None:
        require_calm(model)
        require((service := model.services.get(name)) and how in ("label", "constraint"))
        require(host in model.eligible(service) and model.fits_elsewhere(service, host))
        require(not service.is_pinned)  # see `service exclude`
        model.changes.barred.add((name, host))
        if how == "constraint":
            model.previous.pop(name, None)
            model.changes.edited.add(name)

    def perform(self, swarm: Swarm, name: str, host: str, how: str) -> dict[str, int]:
        from tests.explore.driver import evictions

        if how == "label":
            bar, admit = (
                f"node update {host} --label-{each}" for each in (f"add={name}=barred", f"rm={name}")
            )
        else:
            bar, admit = (
                f"service update -d {name} --constraint-{e}=node.hostname!={host}" for e in ("add", "rm")
            )
        counts = evictions.bar(swarm, name, host, bar)
        swarm.command(*admit.split())
        return counts


class Strand(Action):
    """`service strand HOST [OTHER]` evicts a task whose replacement has no node, or fails on the other."""

    verb, weight, feature = "service strand", 0.5, "drains"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield " ".join([self.verb, *dice.sample(model.setup.workers, dice.randint(1, 2))])

    def expect(self, model: Model, host: str, *others: str) -> None:
        require_calm(model)
        require(model.drained.keys().isdisjoint({host, *others}))

    def perform(self, swarm: Swarm, host: str, *others: str) -> dict[str, int]:
        from tests.explore.driver import evictions

        evictions.strand(swarm, host, others)
        return {"evictions without a replacement": 1}


class WatchShutdown(ShutDown):
    """`shutdown watched HOST [unmanaged] [INTERLUDE]` shuts a worker down. The word kills the managers."""

    verb, weight = "shutdown watched", 4

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        host = dice.pick(model.setup.workers)
        yield from (
            *_draw_crowd(dice, model, host)[1],
            f"{self.verb} {host}{' unmanaged' * dice.chance(0.25)}{draw_interlude(dice, model, host)}",
        )

    def expect(self, model: Model, host: str, *words: str) -> None:
        require_calm(model)
        if expect_interlude(model, words, host):
            ManagersAway().expect(model)
        super().expect(model, host)

    def perform(self, swarm: Swarm, host: str, *words: str) -> dict[str, int]:
        from tests.explore.driver import evictions

        unmanaged, interlude = split_interlude(words)

        def shut_down() -> None:
            if unmanaged:
                ManagersAway().perform(swarm)
            ShutDown().perform(swarm, host)

        keeps_managers = not unmanaged and host in swarm.model.setup.remote_workers
        moving = swarm.model.replaceable(host) * keeps_managers
        return evictions.shut_down(swarm, host, moving, shut_down, interlude)

    def undo(self, host: str, *_words: str) -> str:
        return super().undo(host)
