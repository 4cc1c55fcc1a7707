"""Actions on secrets and configs (docs/services.md, "Secrets and configs")."""

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from tests.explore.actions.action import Action, Dice
from tests.explore.actions.services import _store
from tests.explore.model.state import EngineState, Model, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm

TARGETS: Final = {"secret": "/run/secrets/token", "config": "/run/site.conf"}


def content(kind: str, name: str) -> str:
    return f"{kind} {name}\n" * 1000


class GiveFiles(Action):
    """`files give SERVICE NAME` mounts the secret and the config of that name, in place of any others."""

    verb, weight, feature = "files give", 1.5, "files"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.services)} {dice.pick(['f1', 'f2', 'f3'])}"

    def expect(self, model: Model, service: str, name: str) -> None:
        require(service in model.services and model.services[service].files != name)
        model.files.add(name)
        _store(model, service, replace(model.services[service], files=name, forced=model.next_serial()))

    def perform(self, swarm: Swarm, service: str, name: str) -> None:
        old, words = swarm.model.services[service].files, []
        for kind, target in TARGETS.items():
            if name not in swarm.model.files:
                (file := swarm.lab.folder / kind).write_text(content(kind, name))
                swarm.command(kind, "create", name, str(file))
            words += [f"--{kind}-rm={old}"] * bool(old) + [f"--{kind}-add=source={name},target={target}"]
        swarm.command("service", "update", "-d", service, *words)


class RemoveFiles(Action):
    verb, weight, feature = "files rm", 2, "files"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.files)}"

    def expect(self, model: Model, name: str) -> None:
        require(not model.faults and model.engine is EngineState.UP and name in model.files)
        require(all(each.files != name for each in model.services.values()))
        model.files.remove(name)
        model.previous = {key: each for key, each in model.previous.items() if each.files != name}

    def perform(self, swarm: Swarm, name: str) -> None:
        swarm.settle()  # an update keeps its previous version's files in use
        for kind in TARGETS:
            swarm.command(kind, "rm", name)
