"""Actions on services and their tasks."""

import copy
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from tests.explore.actions import rules
from tests.explore.actions.action import Action, Dice, fields, options
from tests.explore.model.addresses import candidates, is_free, with_pair
from tests.explore.model.state import (
    ALIASES,
    DATA_FOLDER,
    OUTSIDE_ADDRESS,
    PORT_KEYS,
    SERVICES,
    SLOT,
    STACK,
    TARGET_PORTS,
    Model,
    Port,
    PortKey,
    Service,
    host_address,
    require,
)
from tests.explore.model.volumes import unused

if TYPE_CHECKING:
    from tests.explore.driver.swarm import Swarm

# Without `exec`, bash forks, and Debian 13's user-mode-linux can panic if a check is killed just then.
PORT_CHECK: Final = (
    "--health-cmd=bash -c 'exec 3</dev/tcp/127.0.0.1/81'",
    "--health-interval=30s",
    "--health-start-period=1m",
    "--health-start-interval=1s",
)
"""The options for which `--check-port` stands in a plan."""
_FREQUENT_CHECK: Final = (
    "--health-cmd=! ls /mnt/sick-$SWARMNET_TASK_ID 2>&- && bash -c 'exec 3</dev/tcp/127.0.0.1/81'",
    "--health-interval=1s",
    "--health-retries=3",
    *PORT_CHECK[2:],
)
SICK_AFTER_S: Final = 2.0
"""The least time that three failures of that check take."""
_CHECKS: Final = {"--check-port": PORT_CHECK, "--check-often": _FREQUENT_CHECK}
_SHORT_WAITS: Final = ("--restart-delay=1s", "--update-monitor=1s", "--rollback-monitor=1s")
_RESTART_POLICIES: Final = ("max-attempts=1", "max-attempts=2", "condition=none", "condition=on-failure")


def address_field(address: str) -> str:
    return f"{'ip6' if ':' in address else 'ip'}={address}"


def draw_addresses(dice: Dice, model: Model, network: str, serial: int = 0) -> str:
    """Return the end of a `--network` value that fixes free addresses, or an empty string if none is."""
    free = [each for each in candidates(model.networks[network]) if is_free(model, network, each, serial)]
    chosen = with_pair(model.networks[network], dice.pick(free)) if free else ()
    return "".join(f",{address_field(each)}" for each in chosen)


def new_volume(model: Model) -> str:
    return f"data{model.serial + 1}"


def mount(volume: str) -> str:
    return f"--mount=source={volume},target={DATA_FOLDER}"


def draw_store(dice: Dice, model: Model, suffix: str = "") -> str:
    """Return the option for new shared storage, or for a directory of each host."""
    kind = "shared" if model.setup.has_fuse and dice.chance(0.4) else dice.pick(["bind", "filled"])
    return f"--store={kind}{model.serial + 1}{suffix}"


def draw_stateful(dice: Dice, *, opts_out: bool = True) -> str:
    """Return the option for a service with data. Half of them get none, as most users' services do."""
    given = dice.pick(["--stateful", "--stateful=false"][: 1 + opts_out])
    return given * dice.chance(0.5, "stateful")


# Each aspect returns the options of `service update` that change it at random.
def _network(dice: Dice, model: Model, service: Service) -> str:
    if (name := dice.pick(model.networks)) in service.networks:
        return f"--network-rm={name}"
    return f"--network-add=name={name}" + (f",alias={dice.pick(ALIASES)}" if dice.chance(0.4) else "")


def _address(dice: Dice, model: Model, service: Service) -> str:
    """Fix, change or release the addresses on one network."""
    name = dice.pick(model.networks)
    fixed = draw_addresses(dice, model, name, service.serial) * dice.chance(0.8)
    if not (fixed or name in service.fixed.values()):
        return ""
    words = f"--network-rm={name} " * (name in service.networks) + f"--network-add=name={name}{fixed}"
    return words + " --replicas=1" * (service.replicas != 0)


def _port(dice: Dice, model: Model, service: Service) -> str:
    free = [each for each in PORT_KEYS if not model.publisher(each)[0]]
    key = dice.pick(service.ports if service.ports and dice.chance(0.6) else free)
    if key in service.ports and dice.chance(0.4):
        return f"--publish-rm={key.number}:{service.ports[key].target}/{key.protocol}"
    port = service.ports.get(key)
    if port is None or dice.chance(0.4):
        host_mode = service.dnsrr or dice.chance(0.3)
        port = Port(dice.pick(TARGET_PORTS), host_mode, host_ip=dice.pick(["any"] * 4 + [host_address("w2")]))
    keeps = not port.host_mode and dice.chance(0.4)
    return (
        f"--publish-add=published={key.number},protocol={key.protocol},target={port.target},"
        f"mode={'host' if port.host_mode else 'ingress'},client-address={'keep' if keeps else 'default'},"
        f"from={dice.pick(['any', 'any', OUTSIDE_ADDRESS, '10.133.0.0/28'])},host-ip={port.host_ip}"
    )


def draw_mesh_port(dice: Dice, model: Model) -> str:
    """Return the value of `--publish` for a free port that is open to all, on all hosts."""
    key = dice.pick(each for each in PORT_KEYS if not model.publisher(each)[0])
    return (
        f"published={key.number},protocol={key.protocol},target={dice.pick(TARGET_PORTS)},"
        "mode=ingress,client-address=default,from=any,host-ip=any"
    )


def _sources(dice: Dice, _model: Model, service: Service) -> str:
    return rules.draw_edit(dice, "allow-from", service.allow_from, rules.draw_source(dice, service.networks))


def _egress(dice: Dice, model: Model, service: Service) -> str:
    edit = rules.draw_edit(dice, "allow-to", service.allow_to, rules.draw_destination(dice))
    mode = dice.pick(["off", "learn", "enforce", "enforce"])
    return "" if model.setup.emulated else f"{edit} --egress-policy={mode}"


def _replicas(dice: Dice, _model: Model, service: Service) -> str:
    if service.fixed:
        return f"--replicas={1 - service.replicas}"
    return "" if service.replicas is None else f"--replicas={dice.pick([0, 1, 2, 2, 3, 3, 4])}"


def _endpoint_mode(_dice: Dice, _model: Model, service: Service) -> str:
    return f"--endpoint-mode={'vip' if service.dnsrr else 'dnsrr'}"


def _locality(_dice: Dice, _model: Model, service: Service) -> str:
    return f"--endpoint-locality={'any' if service.prefers_node else 'prefer-node'}"


def _stack(_dice: Dice, _model: Model, service: Service) -> str:
    return f"--label-add=com.docker.stack.namespace={'other' if service.stack == STACK else STACK}"


def _constraint(dice: Dice, model: Model, service: Service) -> str:
    if service.constraint:
        return f"--constraint-rm={service.constraint}"
    return f"--constraint-add=node.hostname{dice.pick(['==', '!='])}{dice.pick(model.setup.workers)}"


def _stateful(dice: Dice, _model: Model, service: Service) -> str:
    is_on = service.stateful or service.is_single_writer
    option = dice.pick(["--no-stateful", "--stateful=false"]) if is_on else "--stateful"
    return "" if service.replicas is None else option


_ASPECTS: Final[dict[Callable[[Dice, Model, Service], str], tuple[float, str]]] = {
    _network: (2, ""),
    _address: (1.5, "fixed addresses"),
    _port: (3, "ports"),
    _sources: (3, "policy"),
    _egress: (2, "egress"),
    _replicas: (2, ""),
    _endpoint_mode: (1, ""),
    _locality: (1.2, ""),
    _stack: (0.7, ""),
    _constraint: (0.7, ""),
    _stateful: (0.4, "stateful"),
}
"""The weight and the feature of each aspect."""


def _draw_options(dice: Dice, model: Model, service: Service, count: int) -> list[str]:
    weights = [weight * dice.uses(feature) for weight, feature in _ASPECTS.values()]
    aspects = dict.fromkeys(dice.choices(list(_ASPECTS), weights, k=count))
    return [word for aspect in aspects for word in aspect(dice, model, service).split()]


def _apply(service: Service, words: Sequence[str]) -> None:
    # The command removes networks before it adds any, whatever the order of its options.
    for option, value in sorted(options(words), key=lambda each: each[0] != "network-rm"):
        if option.startswith("allow-"):
            rules.edit(service.allow_from if "from" in option else service.allow_to, option, value)
        elif option.startswith("network"):
            _apply_network(service, option, value)
        elif option.startswith("publish"):
            _apply_port(service, option, value)
        elif option.startswith("constraint"):
            require(service.constraint == (value if option.endswith("-rm") else ""))
            service.constraint = "" if service.constraint else value
        elif option == "replicas":
            require(service.replicas is not None)
            service.replicas = int(value)
        elif option == "mount":
            service.volume = fields(value.removesuffix(",readonly"))["source"]
            service.readonly = value.endswith(",readonly")
        elif option == "check-often":
            service.checks_port = service.checks_often = True
        elif option in _SETTINGS:
            name, parse = _SETTINGS[option]
            setattr(service, name, parse(value))


_SETTINGS: Final[dict[str, tuple[str, Callable[[str], object]]]] = {
    "mode": ("replicas", lambda value: None if value.startswith("global") else 1),
    "stateful": ("stateful_option", lambda value: value != "false"),
    "no-stateful": ("stateful_option", lambda _: False),
    "update-order": ("start_first", lambda value: value == "start-first"),
    "update-parallelism": ("parallelism", int),
    "limit-pids": ("is_limited", lambda _: True),
    "check-port": ("checks_port", lambda _: True),
    "restart-max-attempts": ("restart_limit", int),
    "restart-condition": ("restart_limit", lambda value: 0 if value == "none" else None),
    "revision": ("revision", str),
    "store": ("store", str),
    "egress-policy": ("egress_policy", str),
    "endpoint-mode": ("dnsrr", lambda value: value == "dnsrr"),
    "endpoint-locality": ("prefers_node", lambda value: value == "prefer-node"),
    "label": ("stack", lambda value: value.partition("=")[2]),
    "label-add": ("stack", lambda value: value.partition("=")[2]),
}


def _apply_network(service: Service, option: str, value: str) -> None:
    if option == "network-rm":
        require(service.networks.pop(value, None) is not None)
        service.fixed = {address: each for address, each in service.fixed.items() if each != value}
    else:
        given = fields(value)
        require(given["name"] not in service.networks)
        service.networks[given["name"]] = given.get("alias", "")
        service.fixed |= {given[each]: given["name"] for each in ("ip", "ip6") if each in given}


def _apply_port(service: Service, option: str, value: str) -> None:
    if option == "publish-rm":
        published, target, protocol = value.replace("/", ":").split(":")
        port = service.ports.pop(PortKey(int(published), protocol), None)
        require(port and port.target == int(target))
    else:
        given = fields(value)
        service.ports[PortKey(int(given["published"]), given["protocol"])] = Port(
            int(given["target"]), given["mode"] == "host", given["client-address"] == "keep",
            given["from"], given["host-ip"],
        )  # fmt: skip


def _task_spec(service: Service) -> object:
    """Return the settings whose change may replace tasks (docs/services.md, "Rolling updates")."""
    ports = {key: replace(each, source="") for key, each in service.ports.items() if each.host_mode}
    in_mesh = len(ports) < len(service.ports)
    return list(service.networks.items()), ports, in_mesh, service.forced, service.fixed


def _store(model: Model, name: str, new: Service) -> None:
    old, changes = model.services[name], model.changes
    require(new != old)
    if new.is_pinned:  # a plan cannot know where the data is, so no node may become unfit for good
        require(
            new.constraint in ("", old.constraint)
            if old.is_pinned
            else model.eligible(new) == model.setup.workers
        )
    if _task_spec(new) != _task_spec(old):
        changes.replaced.add(name)
    changes.barred.update((name, each) for each in model.eligible(old) if each not in model.eligible(new))
    if new.replicas != old.replicas:
        changes.lost_tasks[name] += max(old.replicas - new.replicas, 0)
    model.previous.pop(name, None)
    if name not in changes.edited:  # otherwise the old version's update may be incomplete, and is skipped
        model.previous[name] = old
    changes.edited.add(name)
    model.services[name] = new


def new_service(model: Model, words: Sequence[str]) -> Service:
    service = Service(model.next_serial())
    _apply(service, words)
    return service


class CreateService(Action):
    verb, weight = "service create", 9

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = dice.pick(set(SERVICES) - set(model.services))
        service = Service(replicas=None if dice.chance(0.15) else 1)
        words = ["--mode=global"] if service.replicas is None else []
        if model.networks and dice.chance(0.95):
            words.append(_network(dice, model, service))
            _apply(service, words)
        words += [each for each in _draw_options(dice, model, service, 4) if "-rm=" not in each]
        if service.replicas and not any(each.startswith("--replicas") for each in words):
            words.append(f"--replicas={dice.pick([1, 2, 2, 3])}")
        if dice.chance(0.7, "health"):
            words.append(dice.pick(_CHECKS))
        if model.setup.unable and service.replicas and dice.chance(0.4):
            words.append("--limit-pids=1000")
        words += ["--update-parallelism=0"] * dice.chance(0.7)
        if dice.chance(0.4, "volumes"):
            words.append(mount(dice.pick([new_volume(model), f"{new_volume(model)}-{SLOT}", *unused(model)])))
            words += draw_stateful(dice).split() * bool(service.replicas)
        elif dice.chance(0.25, "stores"):
            words.append(draw_store(dice, model))
            words += draw_stateful(dice).split() * bool(service.replicas)
        words += [f"--restart-{dice.pick(_RESTART_POLICIES)}"] * dice.chance(0.3, "restart limits")
        words += ["--update-order=start-first"] * (dice.chance(0.3) and "--stateful" not in words)
        yield " ".join([self.verb, name, *words]).replace("-add=", "=")

    def expect(self, model: Model, name: str, *words: str) -> None:
        require(name not in model.services)
        model.services[name] = new_service(model, words)
        model.changes.edited.add(name)
        model.changes.replaced.add(name)

    def perform(self, swarm: Swarm, name: str, *words: str) -> dict[str, int]:
        from tests.explore.driver import volumes

        service = new_service(swarm.model.copy(), words)
        task = swarm.journal.task_arguments(name, service, swarm.program)
        task += map(str, TARGET_PORTS)
        given = [one for each in words if "--store" not in each for one in _CHECKS.get(each, [each])]
        given += swarm.stores.options(service)
        given.append(f"--constraint=node.labels.{name}!=barred")  # for `service evict`
        output = swarm.transcript("service", "create", "-d", f"--name={name}", *given, *_SHORT_WAITS, *task)
        return volumes.check_warning(swarm, service, output)


def draw_replacement(dice: Dice, model: Model, words: str) -> tuple[str, list[str]]:
    """Return a name, and the lines that give it to a new service with these options."""
    name = dice.pick(set(SERVICES) - set(model.services) or SERVICES)
    return name, [*[f"service rm {name}"] * (name in model.services), f"service create {name} {words}"]


class UpdateService(Action):
    verb, weight = "service update", 16

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = dice.pick(model.services)
        words = _draw_options(dice, model, model.services[name], dice.pick([1, 1, 2]))
        yield " ".join([self.verb, name, *words, *["--force"] * dice.chance(0.08)])

    def expect(self, model: Model, name: str, *words: str) -> None:
        require(name in model.services)
        service = copy.deepcopy(model.services[name])
        _apply(service, words)
        if "--force" in words:
            service.forced = model.next_serial()
        _store(model, name, service)

    def perform(self, swarm: Swarm, *words: str) -> None:
        swarm.command("service", "update", "-d", *words)


class RollBackService(Action):
    verb, weight = "service rollback", 3

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.previous)}"

    def expect(self, model: Model, name: str) -> None:
        require(name in model.previous)
        _store(model, name, model.previous[name])

    def perform(self, swarm: Swarm, name: str) -> None:
        swarm.command("service", "rollback", "-d", name)


class RemoveService(Action):
    verb, weight = "service rm", 1.5

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        yield f"{self.verb} {dice.pick(model.services)}"

    def expect(self, model: Model, name: str) -> None:
        require(model.services.pop(name, None))
        model.exhausted.discard(name)
        model.previous.pop(name, None)
        model.changes.replaced.add(name)


class CrashTask(Action):
    verb, weight, needs_manager = "task crash", 4, False

    def draw(self, dice: Dice, model: Model) -> Iterator[str]:
        name = dice.pick(model.services)
        yield f"{self.verb} {name} {dice.pick(range(model.task_count(model.services[name])))}"

    def expect(self, model: Model, name: str, _number: str) -> None:
        require(name in model.services and name not in model.changes.edited)  # that would pause an update
        model.changes.lost_tasks[name] += 1
        service = model.services[name]
        model.crashes[service.serial] += 1
        require(service.restart_limit is None or model.crashes[service.serial] <= service.restart_limit)

    def perform(self, swarm: Swarm, name: str, number: str) -> None:
        for task in swarm.placement.of(name)[int(number) :][:1]:
            swarm.crash(task)
