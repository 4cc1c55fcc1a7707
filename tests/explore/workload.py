"""The services that give a fault something to break, and the lines that supply what a swarm lacks of them."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import permutations, product
from typing import Final

from tests.explore.actions.action import Dice
from tests.explore.actions.services import draw_mesh_port, draw_replacement
from tests.explore.model.access import admits
from tests.explore.model.state import PROTOCOLS, TARGET_PORTS, Model


def balanced(model: Model) -> list[str]:
    """Return the services with a virtual IP, and with tasks for several hosts."""
    return [
        name
        for name, each in model.services.items()
        if each.networks and not each.dnsrr and min(model.task_count(each), len(model.eligible(each))) > 1
    ]


def neighbours(model: Model) -> list[tuple[str, str, str]]:
    """Return each running client, balanced service, and network that they share."""
    servers = balanced(model)
    return [
        (client, server, network)
        for client, server in permutations(model.services, 2)
        if server in servers and model.task_count(model.services[client])
        for network in model.services[server].networks
        if network in model.services[client].networks
    ]


def _verdicts(model: Model, path: tuple[str, str, str]) -> set[bool]:
    return {admits(model, *path, *each) for each in product(TARGET_PORTS, PROTOCOLS)}


def called(model: Model) -> list[str]:
    """Return the balanced services to which another service may connect."""
    return [each[1] for each in neighbours(model) if True in _verdicts(model, each)]


def guarded(model: Model) -> list[str]:
    """Return the balanced services whose policy denies some connection."""
    return [each[1] for each in neighbours(model) if False in _verdicts(model, each)]


def published(model: Model) -> list[str]:
    return [e for e in balanced(model) if any(not one.host_mode for one in model.services[e].ports.values())]


def _server(dice: Dice, model: Model) -> Iterator[str]:
    replicas = f"--replicas={dice.pick([2, 3, 3])}"
    if model.services and dice.chance(0.5):
        yield f"service update {dice.pick(model.services)} {replicas} --endpoint-mode=vip"
    else:
        words = f"--network=name={dice.pick(model.networks)} {replicas} --check-port"
        words += " --endpoint-locality=prefer-node" * dice.chance(0.3)
        yield from draw_replacement(dice, model, words)[1]


def _client(dice: Dice, model: Model) -> Iterator[str]:
    network = dice.pick(model.services[dice.pick(balanced(model))].networks)
    if dice.chance(0.5):
        yield f"service update {dice.pick(model.services)} --network-add=name={network}"
    else:
        yield from draw_replacement(dice, model, f"--network=name={network} --replicas=2")[1]


def _policy(dice: Dice, model: Model) -> Iterator[str]:
    if dice.uses("policy"):
        yield f"network update {dice.pick(neighbours(model))[2]} --policy=enforce"


def _rule(dice: Dice, model: Model) -> Iterator[str]:
    client, server, _ = dice.pick(neighbours(model))
    rule = f"{dice.pick([client, '*'])}:{dice.pick(['80', 'tcp', 'udp'])}"
    yield f"service update {server} --allow-from-add={rule}"


def _port(dice: Dice, model: Model) -> Iterator[str]:
    yield f"service update {dice.pick(balanced(model))} --publish-add={draw_mesh_port(dice, model)}"


NEEDS: Final = {balanced: _server, neighbours: _client, guarded: _policy, called: _rule, published: _port}
"""Each need, and the function that draws an attempt to meet it. Later needs build on earlier ones."""
