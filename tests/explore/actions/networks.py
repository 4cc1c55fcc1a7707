"""Actions on networks and their keys."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from tests.explore.actions import rules
from tests.explore.actions.action import Action, Dice, options
from tests.explore.model.state import DOCKER_CONTAINERS, NETWORKS, EngineState, Model, Network, require

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm


class CreateNetwork(Action):
    verb, weight = "network create", 3

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = dice.pick(set(NETWORKS) - set(model.networks))
        words = _draw_addresses(dice, model, name[1])
        words += ["--opt=encrypted"] * (model.setup.esp and dice.chance(0.5))
        if "--opt=encrypted" in words and dice.chance(0.5):
            words.append(f"--opt=lanes={dice.pick([2, 4, 8])}")
        words += ["--attachable"] * (dice.chance(0.7) or model.setup.engine)
        words += ["--internal"] if dice.chance(0.3) else ["--opt=open-egress"] * dice.chance(0.2)
        words += [f"--opt=policy={dice.pick(['learn', 'enforce', 'enforce'])}"] * dice.chance(0.6, "policy")
        words += ["--opt=mtu=1300"] * dice.chance(0.2, "mtu")
        yield " ".join([self.verb, name, *words])

    def expect(self, model: Model, name: str, *words: str) -> None:
        network = Network(encrypted="--ingress" in words and "--opt=encrypted=false" not in words)
        for option, value in options(words):
            match [option, *value.split("=")]:
                case ["subnet", cidr]:
                    network.ranges.append(cidr)
                    network.subnets.append(cidr)
                case ["ip-range", cidr]:
                    network.ranges[-1] = cidr
                case ["gateway", address] | ["aux-address", _, address]:
                    network.reserved.add(address)
                case ["opt", "policy", mode]:
                    network.policy = mode
                case ["opt", "mtu", size]:
                    network.mtu = int(size)
                case ["opt", "lanes", count]:
                    network.lanes = int(count)
                case ["internal" | "attachable" as flag, ""] | ["opt", "encrypted" | "open-egress" as flag]:
                    setattr(network, flag.replace("-", "_"), True)
        require(network.encrypted or not network.lanes)
        if "--ingress" in words:
            require(model.ingress is None)
            model.ingress = network
        else:
            require(name not in model.networks)
            model.networks[name] = network


def draw_ingress(dice: Dice, model: Model) -> Iterator[str]:
    """Yield the creation of the ingress network, or with ESP sometimes leave it to the first port."""
    if not model.setup.esp or dice.chance(0.5):
        subnets = ["--subnet=10.59.0.0/26", "--subnet=fd00:59::/64"][: dice.randint(0, 1 + dice.uses("ipv6"))]
        asked = ["--opt=encrypted"] * model.setup.previous  # 0.8.0 does not encrypt it unasked
        encryption = asked if model.setup.esp and dice.chance(0.4) else ["--opt=encrypted=false"]
        yield " ".join(["network create ingress --ingress", *encryption, *subnets])


def _draw_addresses(dice: Dice, model: Model, number: str) -> list[str]:
    prefix, ipv6 = f"10.5{number}.0", f"--subnet=fd00:5{number}::/64"
    ranged = f"--ip-range={prefix}.64/27 --gateway={prefix}.65 --aux-address=spare={prefix}.67"
    choices = ["", f"--subnet={prefix}.0/27", f"--subnet={prefix}.0/24 {ranged}"]
    choices += [f"--subnet={prefix}.0/29 --subnet={prefix}.32/27"]
    choices += choices[2:3] * 3 * model.setup.engine  # for fixed addresses
    if dice.uses("ipv6"):
        choices += [f"{each} {ipv6}" for each in choices[1:3]] + [ipv6] * (not model.setup.emulated)
    return dice.pick(choices).split()


class UpdateNetwork(Action):
    verb, weight = "network update", 5

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = dice.pick(model.networks)
        if dice.chance(0.2, "mtu"):
            option = f"--mtu={dice.pick([0, 1280, 1400])}"
        elif dice.chance(0.7, "policy"):
            option = f"--policy={dice.pick(['off', 'learn', 'enforce', 'enforce'])}"
        else:
            require(dice.uses("policy"))
            option = rules.draw_edit(
                dice, "allow-from", model.networks[name].allow_from, rules.draw_source(dice)
            )
        yield f"{self.verb} {name} {option}"

    def expect(self, model: Model, name: str, *words: str) -> None:
        require(network := model.networks.get(name))
        for option, value in options(words):
            if option == "mtu":
                network.mtu = int(value)
            elif option == "policy":
                network.policy = value
            else:
                require(network.attachable)
                rules.edit(network.allow_from, option, value)


class EncryptNetwork(Action):
    """`network encrypt NETWORK [--detach]` encrypts a running network. With `--detach`, faults can follow."""

    verb, weight = "network encrypt", 6

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        networks = {**model.networks, "ingress": model.ingress}
        name = dice.pick(name for name, each in networks.items() if each and not each.encrypted)
        detaches = not model.can_finish_encrypting(name) if model.faults else dice.chance(0.7)
        yield f"{self.verb} {name}" + " --detach" * detaches

    def expect(self, model: Model, name: str, detach: str = "") -> None:
        require(network := model.ingress if name == "ingress" else model.networks.get(name))
        require(model.setup.esp and not network.encrypted and (detach or model.can_finish_encrypting(name)))
        require(not model.changes.narrowed)  # the manual refuses a host whose MTU is too small
        network.encrypted = True

    def perform(self, swarm: Swarm, name: str, *detach: str) -> dict[str, int]:
        swarm.command("network", "update", "--opt=encrypted", *detach, name)
        return {"encryptions": 1}


class RemoveNetwork(Action):
    verb, weight = "network rm", 0.7

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = dice.pick(model.networks)
        for user, each in model.containers.items():
            if name in each.networks:
                is_docker = user in DOCKER_CONTAINERS
                yield f"docker rm {user}" if is_docker else f"container disconnect {user} {name}"
        for user, each in model.services.items():
            if name in each.networks:
                yield (
                    f"service rm {user}" if dice.chance(0.3) else f"service update {user} --network-rm={name}"
                )
        yield f"{self.verb} {name}"

    def expect(self, model: Model, name: str) -> None:
        require(not model.faults and model.engine is EngineState.UP and model.networks.pop(name, None))
        require(all(name not in each.networks for each in model.containers.values()))
        model.previous = {key: each for key, each in model.previous.items() if name not in each.networks}

    def perform(self, swarm: Swarm, name: str) -> None:
        swarm.settle()  # an update keeps its previous version's networks in use
        swarm.command("network", "rm", name)


class RotateKeys(Action):
    verb, weight = "key rotate", 2

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        encrypted = [f"--network={name}" for name, each in model.networks.items() if each.encrypted]
        yield f"{self.verb} --detach {dice.pick(['', *encrypted])}".strip()

    def expect(self, model: Model, *words: str) -> None:
        for option, name in options(words):
            require(option != "network" or (name in model.networks and model.networks[name].encrypted))
        model.changes.rotated.add(dict(options(words)).get("network", ""))

    def perform(self, swarm: Swarm, *words: str) -> None:
        from tests.explore.driver import waits

        if words or not swarm.model.faults:
            super().perform(swarm, *words)
        else:  # the command would hide a stall until the rotation's deadline
            waits.rotate_all_keys(swarm)
