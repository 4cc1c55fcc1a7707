"""The applications, the state that steps change, and what each step may disturb."""

from dataclasses import dataclass, replace
from typing import Final, NamedTuple

HOSTS: Final = ("h1", "h2", "h3")
MEMBERS: Final = ("s1", "s2", "s3")
LIVE_RESTORE: Final = ("h3",)
"""The hosts whose containers outlive their engine."""
SUBNET, IP_RANGE = "10.9.0.0/24", "10.9.0.0/25"
MOST_REPLICAS: Final = 3
PROCESS, PROCESS_HOST = "agent", "h3"
"""The name and host of the process that `swarmnet attach` connects."""


@dataclass(frozen=True)
class Service:
    """A service of the Compose project that has its host's name."""

    host: str
    name: str
    replicas: int = 1
    alias: str = ""
    address: str = ""
    port: int = 0
    is_stopped: bool = False

    def containers(self, count: int = 0) -> list[str]:
        return [f"{self.host}-{self.name}-{number + 1}" for number in range(count or self.replicas)]


SERVICES: Final = (
    Service("h1", "web", replicas=2, alias="www"),
    Service("h1", "db", address="10.9.0.200"),
    Service("h2", "web"),
    Service("h2", "proxy", port=8080),
    Service("h3", "cache", alias="redis"),
)


class Container(NamedTuple):
    """A container, or the attached process."""

    name: str
    host: str
    names: frozenset[str]
    address: str = ""
    port: int = 0


def _containers(service: Service, count: int = 0) -> list[Container]:
    shared = {service.name, service.alias} - {""}
    return [
        Container(name, service.host, frozenset({name, *shared}), service.address, service.port)
        for name in service.containers(count)
    ]


_PROCESS: Final = Container(PROCESS, PROCESS_HOST, frozenset({PROCESS}))
CONTAINERS: Final = {
    each.name: each
    for each in (*(one for service in SERVICES for one in _containers(service, MOST_REPLICAS)), _PROCESS)
}
"""Every container that a plan can create."""
NAMES: Final = sorted({name for each in CONTAINERS.values() for name in each.names})


@dataclass(frozen=True)
class State:
    """What should run, and the faults that last. Each string names a host or a member, or is empty."""

    services: tuple[Service, ...] = SERVICES
    project_down: str = ""
    member_off: str = ""
    host_off: str = ""
    cut_off: str = ""
    """The host that cannot reach the store."""
    left_behind: str = ""
    """The host in `cut_off`, once a rotation has gone on without it."""
    is_store_down: bool = False
    lingering: frozenset[str] = frozenset()
    """The containers that have ended where some hosts cannot learn of it."""
    shuffled: frozenset[str] = frozenset()
    """The containers that may have exchanged their addresses where some hosts cannot learn of it."""

    @property
    def has_outage(self) -> bool:
        """True if some host is without the store."""
        return bool(self.is_store_down or self.cut_off or self.host_off)

    def has_store(self, host: str) -> bool:
        return not self.is_store_down and host not in (self.cut_off, self.host_off)

    def hosts(self) -> list[str]:
        return [each for each in HOSTS if each != self.host_off]

    def deployed(self) -> list[Service]:
        return [each for each in self.services if each.host not in (self.project_down, self.host_off)]

    def running(self) -> dict[str, Container]:
        found = [one for each in self.deployed() if not each.is_stopped for one in _containers(each)]
        return {each.name: each for each in (*found, *[_PROCESS] * (self.host_off != PROCESS_HOST))}

    def service(self, host: str, name: str) -> Service:
        return next(each for each in self.services if (each.host, each.name) == (host, name))

    def changed(self, host: str, name: str = "", **changes: object) -> State:
        """Return the state with `changes` to one service of the host, or without `name` to all."""
        services = (
            replace(each, **changes) if each.host == host and name in ("", each.name) else each
            for each in self.services
        )
        return replace(self, services=tuple(services))


class Step(NamedTuple):
    verb: str
    arguments: tuple[str, ...] = ()

    @classmethod
    def parse(cls, line: str) -> Step:
        verb, *arguments = line.split()
        return cls(verb, tuple(arguments))

    def __str__(self) -> str:
        return " ".join((self.verb, *self.arguments))


def after(state: State, step: Step) -> State:
    """Return the state that the step must lead to."""
    new = _after_fault(_after_command(state, step), step)
    if not new.has_outage:
        return replace(new, lingering=frozenset(), shuffled=frozenset())
    ended = state.running().keys() - new.running().keys()
    # The hosts that are on learn of everything except a power cut.
    unnoticed = {each for each in ended if new.host_off in ("", CONTAINERS[each].host)}
    together = {each for each in _restarted(state, step) if not CONTAINERS[each].address}
    is_one_at_a_time = step.verb == "engine-restart" and not new.has_store(step.arguments[0])
    shuffled = together if len(together) > 1 and not new.host_off and not is_one_at_a_time else set()
    return replace(new, lingering=state.lingering | unnoticed, shuffled=state.shuffled | shuffled)


def _after_command(state: State, step: Step) -> State:
    match step:
        case "stop" | "start", (host, name):
            return state.changed(host, name, is_stopped=step.verb == "stop")
        case "scale", (host, name, count):
            return state.changed(host, name, replicas=int(count))
        case "down", (host,):
            return replace(state.changed(host, is_stopped=False), project_down=host)
        case "up", _:
            return replace(state, project_down="")
        case "engine-restart" | "boot", (host,):  # `restart: always` also starts the stopped containers
            return state.changed(host, is_stopped=False)
        case "rotate", _:
            return replace(state, left_behind=state.cut_off)
    return state


def _after_fault(state: State, step: Step) -> State:
    match step:
        case "power-off", (host,):
            return replace(state, host_off=host)
        case "boot", _:
            return replace(state, host_off="")
        case "cut-off", (host,):
            return replace(state, cut_off=host)
        case "reconnect", _:
            return replace(state, cut_off="", left_behind="")
        case "member-off", (member,):
            return replace(state, member_off=member)
        case "member-on", _:
            return replace(state, member_off="")
        case "store-off" | "store-on", _:
            return replace(state, is_store_down=step.verb == "store-off")
    return state


def _restarted(state: State, step: Step) -> list[str]:
    match step:
        case "restart" | "recreate", (host, name):
            return state.service(host, name).containers()
        case "engine-restart", (host,) if host not in LIVE_RESTORE:
            return [each.name for each in state.running().values() if each.host == host and each != _PROCESS]
        case "reattach", _:
            return [PROCESS]
    return []


def touched(state: State, step: Step) -> set[str]:
    """Return the containers that the step may start, end or replace."""
    return {*_restarted(state, step), *(state.running().keys() ^ after(state, step).running().keys())}


def may_be_silent(step: Step) -> set[str]:
    """Return the hosts that the step may deprive of their lease."""
    match step:
        case "worker-restart" | "worker-kill" | "worker-absence" | "power-off" | "cut-off", (host,):
            return {host}
        case "delete-one", (kind, _) if kind != "present":
            return set()
    hits_all = ("store-", "member-", "delete-", "rolling-restart", "renew", "replace-key")
    return set(HOSTS) if step.verb.startswith(hits_all) else set()
