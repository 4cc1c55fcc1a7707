"""Actions on containers that attach through CNI."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions.action import Action, Dice
from tests.explore.model.state import (
    CONTAINERS,
    DOCKER_CONTAINERS,
    PORT_KEYS,
    Container,
    Fault,
    Kind,
    Model,
    PortKey,
    require,
)

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class Connect(Action):
    """`container connect NAME HOST NETWORK [PORT/PROTOCOL]` also starts the container, if necessary."""

    verb, weight, feature = "container connect", 6, "containers"

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = dice.pick(CONTAINERS)
        host = model.containers[name].host if name in model.containers else dice.pick(model.setup.workers)
        port = " {}/{}".format(*dice.pick(PORT_KEYS)) if dice.chance(0.3, "ports") else ""
        yield f"{self.verb} {name} {host} {dice.pick(model.networks)}{port}"

    def expect(self, model: Model, name: str, host: str, network: str, port: str = "") -> None:
        require_new_lease(model, name, host, network)
        container = model.containers.setdefault(name, Container(model.next_serial(), host))
        require(container.host == host and network not in container.networks)
        key = PortKey(int(port[:4]), port[5:]) if port else None
        require(not key or not (model.networks[network].internal or key in model.changes.ports))
        container.networks[network] = key

    def perform(self, swarm: Swarm, name: str, host: str, network: str, port: str = "") -> None:
        swarm.containers.connect(name, host, network, port)


def ending(name: str) -> str:
    """Return the line that ends a container of either kind."""
    return f"docker rm {name}" if name in DOCKER_CONTAINERS else f"container end {name}"


def require_new_lease(model: Model, name: str, host: str, network: str) -> None:
    require(network in model.networks and model.networks[network].attachable)
    require(host not in model.drained and name not in model.changes.replaced)
    require(all(each.kind is Kind.GOSSIP_IMPAIRED for each in model.faults if _hinders(model, each, host)))


def _hinders(model: Model, fault: Fault, host: str) -> bool:
    return fault.host in (host, *model.setup.manager_hosts) or host in fault.others


class Disconnect(Action):
    verb, weight, feature, needs_manager = "container disconnect", 2.5, "containers", False

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = dice.pick(model.cni_containers())
        yield f"{self.verb} {name} {dice.pick(model.containers[name].networks)}"

    def expect(self, model: Model, name: str, network: str) -> None:
        require(name in model.containers and network in model.containers[name].networks)
        container = model.containers[name]
        require(all(each.kind is not Kind.PAUSED or each.host != container.host for each in model.faults))
        del container.networks[network]

    def perform(self, swarm: Swarm, name: str, network: str) -> None:
        swarm.containers.disconnect(name, network)


class End(Action):
    """`container end NAME` kills the container. The worker must notice, since nothing detaches it."""

    verb, weight, feature, needs_manager = "container end", 1, "containers", False

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.cni_containers())}"

    def expect(self, model: Model, name: str) -> None:
        require(model.containers.pop(name, None))
        model.changes.replaced.add(name)

    def perform(self, swarm: Swarm, name: str) -> None:
        swarm.containers.end(name)
