"""Actions on a stack (docs/stacks.md). Its services are like all others, so any action may change them."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from tests.explore.actions import rules
from tests.explore.actions.action import Action, Dice, require_calm
from tests.explore.actions.services import (
    CreateService,
    RemoveService,
    _store,
    draw_addresses,
    draw_mesh_port,
    draw_store,
    mount,
    new_service,
    new_volume,
)
from tests.explore.model.state import ALIASES, SLOT, STACK, Model, Port, Service, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm

_OPTIONS: Final = ("--network", "--replicas", "--allow-from", "--publish", "--revision")
_DATA_OPTIONS: Final = ("--mount", "--store", "--stateful")


def _members(model: Model) -> list[str]:
    """Return the services with the stack's label, whichever command set it."""
    return [name for name, each in model.services.items() if each.stack == STACK]


def _entries(words: Sequence[str]) -> dict[str, list[str]]:
    """Split `x --a y --b` into the options of each key."""
    entries: dict[str, list[str]] = {}
    for word in words:
        if word in ALIASES:
            entries[word] = []
        elif word != "--prune":
            require(entries and word.partition("=")[0] in _OPTIONS + _DATA_OPTIONS)
            entries[list(entries)[-1]].append(word)
    return entries


def _draw_entry(dice: Dice, model: Model, key: str) -> list[str]:
    network = dice.pick(model.networks)
    fixed = draw_addresses(dice, model, network) * dice.chance(0.5, "fixed addresses")
    drawn = {
        "--network": f"name={network}{fixed}",
        "--replicas": 1 if fixed else dice.pick([1, 2, 2, 3]),
        "--allow-from": rules.draw_source(dice),
        "--publish": draw_mesh_port(dice, model) if dice.chance(0.5, "ports") else "",
        "--revision": dice.randint(1, 9),
    }
    if dice.chance(0.3, "volumes"):
        drawn["--mount"] = mount(new_volume(model) + key).removeprefix("--mount=")
    elif dice.chance(0.25, "stores"):
        drawn["--store"] = draw_store(dice, model, key).removeprefix("--store=")
    if drawn.keys() & _DATA_OPTIONS:
        drawn["--stateful"] = dice.pick(["true", "false"]) * dice.chance(0.5, "stateful")
    if old := _entries(model.stack_file).get(key):
        changed = dice.sample(_OPTIONS, dice.randint(0, 2))
        drawn = dict(each.split("=", 1) for each in old) | {each: drawn[each] for each in changed}
        if dice.chance(0.2):  # without its label, a single writer must keep its data all the same
            drawn.pop("--stateful", None)
    return [key, *(f"{option}={value}" for option, value in drawn.items() if value)]


class Deploy(Action):
    """`stack deploy [--prune] KEY OPTION... [KEY OPTION...]` deploys a file with the services `x` or `y`.

    The options are some of `service create`, and `--revision=N`, which stands for a new image.
    """

    verb, weight, feature = "stack deploy", 5, "stacks"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        keys = dice.sample(ALIASES, dice.pick([1, 1, 2]))
        words = [word for key in keys for word in _draw_entry(dice, model, key)]
        yield " ".join([self.verb, *["--prune"] * dice.chance(0.5), *words])

    def expect(self, model: Model, *words: str) -> None:
        require(entries := _entries(words))
        for name in _members(model) if "--prune" in words else ():
            if name.removeprefix(f"{STACK}_") not in entries:
                RemoveService().expect(model, name)
        for key, given in entries.items():
            _expect_service(model, key, given)
            model.validate()  # the changes are made one by one
        model.stack_file = words

    def perform(self, swarm: Swarm, *words: str) -> None:
        from tests.explore.driver import stacks

        Deploy.expect(self, model := swarm.model.copy(), *words)
        services = {key: model.services[f"{STACK}_{key}"] for key in _entries(words)}
        stacks.deploy(swarm, services, prune="--prune" in words)


def _expect_service(model: Model, key: str, given: Sequence[str]) -> None:
    name = f"{STACK}_{key}"
    words = [f"{each},alias={key}" if each.startswith("--network") else each for each in given]
    words += f"--label=com.docker.stack.namespace={STACK}", "--check-port", "--update-parallelism=0"
    new = new_service(model.copy(), words)
    require(len(new.networks) == 1 and all(each == Port(each.target) for each in new.ports.values()))
    require(SLOT not in new.volume and not new.readonly and (new.has_data or new.stateful_option is None))
    if (old := model.services.get(name)) is None:
        CreateService().expect(model, name, *words)
        return
    require(old.stack == STACK and (old.volume, old.store) == (new.volume, new.store))
    new = replace(new, serial=old.serial, forced=model.next_serial() if _differ(old, new) else old.forced)
    if new != old:
        _store(model, name, new)
    else:
        model.previous.pop(name, None)  # the manual does not say whether this counts as a version


def _differ(old: Service, new: Service) -> bool:
    return (old.revision, old.files) != (new.revision, new.files)


class Redeploy(Deploy):
    """`stack redeploy` deploys the last file again while the services match it. No task may be replaced."""

    verb, weight = "stack redeploy", 3

    def draw(self, _dice: Dice, _model: Model) -> Iterator[str]:
        yield self.verb

    def expect(self, model: Model) -> None:
        require_calm(model)
        before = dict(model.services)
        super().expect(model, *model.stack_file)
        require(model.services == before)

    def perform(self, swarm: Swarm) -> dict[str, int]:
        from tests.explore.driver import stacks

        with stacks.keeping_tasks(swarm):
            super().perform(swarm, *swarm.model.stack_file)
        return {"unchanged deploys": 1}


class Rename(Deploy):
    """`stack rename [--prune]` deploys the last file with the other name for its only service.

    Without --prune, the new stateful service must wait until this action removes the old one.
    """

    verb, weight = "stack rename", 3

    def draw(self, dice: Dice, _model: Model) -> Iterator[str]:
        yield self.verb + " --prune" * dice.chance(0.5)

    def _renamed(self, model: Model) -> tuple[str, str, list[str]]:
        """Return the service's old and new name, and the new file."""
        require(len(entries := _entries(model.stack_file)) == 1)
        ((old, given),) = entries.items()
        (new,) = set(ALIASES) - {old}
        return f"{STACK}_{old}", f"{STACK}_{new}", [new, *given]

    def expect(self, model: Model, *prune: str) -> None:
        require_calm(model)
        old, new, words = self._renamed(model)
        require(old in _members(model) and new not in model.services)
        services = [model.services[old]]
        super().expect(model, *prune, *words)
        if not prune:
            services.append(model.services[new])
            require(all(each.stateful and each.has_data and each.replicas == 1 for each in services))
            RemoveService().expect(model, old)

    def perform(self, swarm: Swarm, *prune: str) -> dict[str, int]:
        from tests.explore.driver import volumes

        old, new, words = self._renamed(swarm.model)
        swarm.settle()
        super().perform(swarm, *prune, *words)
        if not prune:
            volumes.await_refusal(swarm, "stateful_tasks_have_no_twins", new, 0, old)
            swarm.command("service", "rm", old)
        return {"renames": 1, "twins refused": int(not prune)}


class RemoveStack(Action):
    verb, weight, feature = "stack rm", 1.5, "stacks"

    def draw(self, _dice: Dice, model: Model) -> Iterator[str]:
        require(model.stack_file)
        yield self.verb

    def expect(self, model: Model) -> None:
        require(members := _members(model))
        for name in members:
            RemoveService().expect(model, name)
        model.stack_file = ()

    def perform(self, swarm: Swarm) -> None:
        swarm.command("stack", "rm", STACK)
