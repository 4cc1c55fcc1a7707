"""The services that give a fault something to break, and the lines that supply what a swarm lacks of them."""

from collections.abc import Iterator
from itertools import permutations, product
from typing import Final

from tests.explore.actions import rules
from tests.explore.actions.action import Dice
from tests.explore.actions.services import draw_mesh_port, draw_replacement
from tests.explore.model.access import admits
from tests.explore.model.state import (
    NETWORKS,
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    PROTOCOLS,
    SERVICES,
    STACK,
    TARGET_PORTS,
    Model,
    require,
)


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


def encrypted(model: Model) -> bool:
    """Report whether services talk on an encrypted network, if the lab has ESP."""
    paths = (each for each in neighbours(model) if True in _verdicts(model, each))
    return not model.setup.esp or any(model.networks[each[2]].encrypted for each in paths)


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


def _encryption(dice: Dice, model: Model) -> Iterator[str]:
    yield f"network encrypt {dice.pick(neighbours(model))[2]} --detach"


def _edit_sources(dice: Dice, model: Model) -> Iterator[str]:
    """Remove a rule that is in force, or add two of one form in turn, and often take one back."""
    client, server, network = dice.pick(e for e in neighbours(model) if model.networks[e[2]].policy != "off")
    update, existing = f"service update {server} --allow-from", model.services[server].allow_from
    if existing and dice.chance(0.5):
        yield from (f"{update}-rm={each}" for each in sorted(existing, reverse=True) if dice.chance(0.7))
        return
    stack = model.services[client].stack
    source = dice.pick([client, client, server, "*", *[f"{stack}_*"] * 3 * bool(stack)])
    scope = f"@{dice.pick([network, *model.services[server].networks])}" * dice.chance(0.25)
    added = [source + each + scope for each in dice.sample(dice.pick(rules.PORT_FORMS), 2)]
    for each in added:
        yield from (f"{update}-add={each}", "wait 0.5")
    yield from [f"{update}-rm={dice.pick(added)}"] * dice.chance(0.7)


def _edit_destinations(dice: Dice, model: Model) -> Iterator[str]:
    require(not model.setup.emulated)
    name = dice.pick([name for name, each in model.services.items() if each.allow_to] or model.services)
    edit = rules.draw_edit(dice, "allow-to", model.services[name].allow_to, rules.draw_destination(dice))
    yield f"service update {name} {edit} --egress-policy={dice.pick(['learn', 'enforce', 'enforce'])}"


def _edit_clients(dice: Dice, model: Model) -> Iterator[str]:
    name, key, port = dice.pick((name, *one) for name, e in model.services.items() for one in e.ports.items())
    source = dice.pick({"any", OUTSIDE_ADDRESS, "10.133.0.0/28", "10.133.0.16/28"} - {port.source})
    yield (
        f"service update {name} --publish-add=published={key.number},protocol={key.protocol},"
        f"target={port.target},mode={'host' if port.host_mode else 'ingress'},"
        f"client-address={'keep' if port.keeps_client else 'default'},from={source},host-ip={port.host_ip}"
    )


def dense_opening(dice: Dice, model: Model) -> Iterator[str]:
    """Yield a swarm in which the settings meet each other, which independent draws would rarely reach."""
    near, far, inner = dice.sample(NETWORKS, 3)
    server, client, peer, hermit = dice.sample(SERVICES, 4)
    shared = "--attachable --opt=policy=enforce" + " --opt=encrypted" * model.setup.esp
    lanes = " --opt=lanes=2" * model.setup.esp
    subnets = f"--subnet=10.5{inner[1]}.0.0/24 --ip-range=10.5{inner[1]}.0.0/27"
    fixed = f",ip=10.5{inner[1]}.0.4"
    yield f"network create {near} {shared} --subnet=10.5{near[1]}.0.0/27 --subnet=fd00:5{near[1]}::/64"
    yield from (f"network create {far} {shared}{lanes}", f"network create {inner} --internal {subnets}")

    def publish(number: int, protocol: str, mode: str, address: str, source: str) -> str:
        return (
            f"--publish=published={number},protocol={protocol},target={dice.pick(TARGET_PORTS)},mode={mode},"
            f"client-address={address},from={source},host-ip=any"
        )

    one, other = dice.sample(PROTOCOLS, 2)
    member = f"--label=com.docker.stack.namespace={STACK} --update-parallelism=0"
    yield (
        f"service create {server} --replicas=3 --check-often --network=name={near},alias=x "
        f"--network=name={far} --allow-from={client}:80/{one}@{near} --allow-from={STACK}_*:{other}@{far} "
        f"--allow-from=@attached:81-90 {publish(8080, one, 'ingress', 'keep', 'any')} "
        f"{publish(8080, other, 'ingress', 'default', OUTSIDE_ADDRESS)}"
    ).replace("80/tcp", "80")
    egress = f"--egress-policy=enforce --allow-to={OUTSIDE_NAME}:81 --allow-to={OUTSIDE_ADDRESS}:80/udp"
    yield (
        f"service create {client} --replicas=2 --check-port {member} --network=name={near} "
        f"--network=name={far} --allow-from=*:79-80 --endpoint-locality=prefer-node "
        + publish(8081, one, "host", "default", OUTSIDE_ADDRESS)
        + f" {egress} --allow-to=*.pool.test:80" * (not model.setup.emulated)
    )
    yield f"service create {hermit} --network=name={inner},alias=y{fixed}"
    yield (
        f"service create {peer} --replicas=2 {member} --network=name={inner} --network=name={far},alias=x "
        f"--endpoint-mode=dnsrr --allow-from={peer}"
    )
    yield f"network update {near} --allow-from-add={server}:{one}"
    yield f"container connect b1 {dice.pick(model.setup.workers)} {near}"


EDITS: Final = {_edit_sources: 0.5, _edit_destinations: 0.3, _edit_clients: 0.2}
"""The changes of rules that concern running traffic, and the share of rounds that end with each."""
NEEDS: Final = {
    balanced: _server,
    neighbours: _client,
    guarded: _policy,
    called: _rule,
    encrypted: _encryption,
    published: _port,
}
"""Each need, and the function that draws an attempt to meet it. Later needs build on earlier ones."""
