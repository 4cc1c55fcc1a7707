"""Actions on a Docker engine and its containers, in a lab with `engine=1` (docs/docker.md)."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice
from tests.explore.actions.containers import require_new_lease
from tests.explore.model.state import (
    DOCKER_CONTAINERS,
    ENGINE_HOST,
    Container,
    EngineState,
    Model,
    fixed_address,
    require,
)

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class _Docker(Action):
    needs_engine = True


def _require_driver(model: Model) -> None:
    """Require that the engine and its worker answer, and that no container is coming back."""
    require(model.setup.engine and model.engine is EngineState.UP and not model.changes.restarting)
    require(all((each.host, each.daemon) != (ENGINE_HOST, "worker") for each in model.faults))


class Connect(_Docker):
    """`docker connect NAME NETWORK [fixed]` also starts the container, if necessary."""

    verb, weight = "docker connect", 14

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name, network = dice.pick(DOCKER_CONTAINERS), dice.pick(model.networks)
        is_fixed = model.networks[network].reserved and dice.chance(0.6)
        yield f"{self.verb} {name} {network}{' fixed' * bool(is_fixed)}"

    def expect(self, model: Model, name: str, network: str, fixed: str = "") -> None:
        _require_driver(model)
        require_new_lease(model, name, ENGINE_HOST, network)
        require(not fixed or model.networks[network].reserved)  # only such a network has an --ip-range
        container = model.containers.setdefault(name, Container(model.next_serial(), ENGINE_HOST))
        require(network not in container.networks)
        container.networks[network] = None
        container.fixed[network] = fixed and fixed_address(name, network)

    def perform(self, swarm: Swarm, name: str, network: str, fixed: str = "") -> None:
        docker = swarm.docker
        docker.await_network(
            network, swarm.command("network", "inspect", "--format={{.Id}}", network).strip()
        )
        options = [f"--ip={fixed_address(name, network)}"] * bool(fixed)
        if name in swarm.model.containers:
            docker.command("network", "connect", *options, network, name)
        else:
            docker.run(name, network, options)


class Disconnect(_Docker):
    verb, weight = "docker disconnect", 2

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = dice.pick(model.docker_containers())
        if (network := dice.pick(model.networks)) not in model.containers[name].networks:
            yield f"{Connect.verb} {name} {network}"
        yield f"{self.verb} {name} {network}"

    def expect(self, model: Model, name: str, network: str) -> None:
        _require_driver(model)
        # Docker returns a restarted container to the network on which it was created.
        require(name in model.containers and network in list(model.containers[name].networks)[1:])
        require(not model.drained.get(ENGINE_HOST))
        del model.containers[name].networks[network]

    def perform(self, swarm: Swarm, name: str, network: str) -> None:
        swarm.docker.command("network", "disconnect", network, name)


class Remove(_Docker):
    verb, weight, needs_manager = "docker rm", 2, False

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.docker_containers())}"

    def expect(self, model: Model, name: str) -> None:
        _require_driver(model)
        require(model.containers.pop(name, None))
        model.changes.replaced.add(name)

    def perform(self, swarm: Swarm, name: str) -> None:
        swarm.docker.command("rm", "--force", name)


class Restart(_Docker):
    """`docker restart NAME...` restarts containers at once, which needs no manager."""

    verb, weight, needs_manager = "docker restart", 5, False

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        require(names := model.docker_containers())
        yield " ".join([self.verb, *dice.sample(names, dice.randint(1, len(names)))])

    def expect(self, model: Model, *names: str) -> None:
        _require_driver(model)
        require(set(names) <= set(model.containers) and not model.drained.get(ENGINE_HOST))
        require(ENGINE_HOST not in model.changes.evicted | model.changes.faulty)
        model.changes.replaced.update(names)

    def perform(self, swarm: Swarm, *names: str) -> None:
        swarm.docker.command("restart", *names)


class Crash(_Docker):
    """`docker crash NAME` ends a container's process, whatever else is down. Its policy must restart it."""

    verb, weight, needs_manager = "docker crash", 6, False

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.docker_containers())}"

    def expect(self, model: Model, name: str) -> None:
        require(name in model.containers and name not in model.changes.replaced)
        model.changes.replaced.add(name)
        model.changes.restarting = True

    def perform(self, swarm: Swarm, name: str) -> None:
        for each in swarm.placement.of(name):
            swarm.crash(each)


class _EngineFault(_Docker):
    is_fault, needs_manager = True, False

    def draw(self, _dice: Dice, _model: Model) -> Iterator[str]:
        yield self.verb

    def expect(self, model: Model) -> None:
        require(model.setup.engine and model.engine is EngineState.UP)
        model.engine, model.changes.restarting, model.changes.engine_was_down = EngineState.DOWN, True, True
        if not model.setup.live_restore:
            model.changes.replaced.update(model.docker_containers())

    def undo(self) -> str:
        return StartEngine.verb


class KillEngine(_EngineFault):
    verb, weight = "engine kill", 6

    def expect(self, model: Model) -> None:
        # Docker loses a container whose restart it has not recorded yet (docs/docker.md).
        require(model.setup.live_restore or not model.changes.restarting)
        super().expect(model)

    def perform(self, swarm: Swarm) -> None:
        swarm.docker.engine.kill()


class StopEngine(_EngineFault):
    verb, weight = "engine stop", 6

    def perform(self, swarm: Swarm) -> None:
        swarm.docker.engine.stop()


class StartEngine(_Docker):
    verb, is_fault, needs_manager = "engine start", True, False

    def expect(self, model: Model) -> None:
        require(model.engine is EngineState.DOWN)
        model.engine = EngineState.UP

    def perform(self, swarm: Swarm) -> None:
        swarm.docker.engine.launch()
