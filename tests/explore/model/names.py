"""The names that each task and container can look up, and their answers according to docs/networks.md."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import product
from typing import ClassVar, Final

from tests.explore.model.access import is_internal, networks_of
from tests.explore.model.state import (
    ALIASES,
    ATTACHED,
    CONTAINERS,
    DOCKER_CONTAINERS,
    OUTSIDE_ADDRESS,
    OUTSIDE_NAME,
    SERVICES,
    STACK,
    Endpoint,
    Model,
    Placement,
)

Answer = frozenset[str]
EMPTY: Final[Answer] = frozenset()
_DENIALS: Final = ("NOERROR", "NXDOMAIN")
_LABELS: Final = (*SERVICES, *(f"tasks.{each}" for each in SERVICES), *ALIASES, "sa.1", "sb.2", *CONTAINERS)


class Reply(frozenset[str]):
    """The addresses in a response, and its code."""

    code = "NOERROR"
    ttl_s = 0


def has_failed(reply: Reply | None) -> bool:
    return reply is None or reply.code not in _DENIALS


@dataclass(frozen=True, eq=False)
class Lookup:
    source: Endpoint
    label: str
    scope: str
    """The network whose name is appended, if any."""
    ipv6: bool
    answers: tuple[Answer, ...]
    """The right answers. There are several only where the manual allows a choice."""
    codes: tuple[str, ...] = (*_DENIALS, "SERVFAIL")
    """The right codes for an answer without addresses."""
    spelling: str = ""
    """The name to send in place of the label and scope. It means the same."""
    kind: str = ""
    """The record type, if `ipv6` does not decide it."""
    protocol: str = "udp"
    edns: bool = False

    address: ClassVar = "127.0.0.11"
    port: ClassVar = 53

    @property
    def name(self) -> str:
        return self.spelling or _scoped(self.label, self.scope)

    @property
    def record_type(self) -> str:
        return self.kind or ("AAAA" if self.ipv6 else "A")

    @property
    def overlay(self) -> str:
        return self.scope or next(iter(self.source.addresses), "")

    @property
    def is_shared(self) -> bool:
        """True for a name of a whole service."""
        name = self.label.removeprefix("tasks.")
        return name in SERVICES + ALIASES or (name.startswith(f"{STACK}_") and "." not in name)

    def owners(self, model: Model) -> list[str]:
        return _owners(model, self.label)

    def basis(self, model: Model) -> object:
        """Return all of the model that decides the answer, for comparison with another state."""
        source = model.services.get(self.source.owner)
        owners = [
            (e.serial, list(e.networks.items()), getattr(e, "dnsrr", None), getattr(e, "stack", None))
            for e in map((model.services | model.containers).get, self.owners(model))
        ]
        networks = networks_of(model, self.source)
        return networks, _preferred(model, self.source, networks or ()), source and source.stack, owners

    def mistake(self, _model: Model, reply: Reply | None) -> str:
        if reply in self.answers:
            if reply and self.is_shared and reply.ttl_s > 1:  # names follow changes within a second
                return f"a TTL of {reply.ttl_s} s"
            return "" if reply or reply.code in self.codes else f"{reply.code} instead of {self.codes[0]}"
        wanted = " or ".join(str(sorted(each)) for each in self.answers)
        return f"{'no reply' if reply is None else sorted(reply) or reply.code} instead of {wanted}"

    def __str__(self) -> str:
        return (
            f"{self.source} looks up {self.name} {self.record_type}{' over TCP' * (self.protocol == 'tcp')}"
        )


def _scoped(label: str, scope: str) -> str:
    return f"{label}.{scope}" if scope else label


def all_lookups(model: Model, placement: Placement) -> Iterator[Lookup]:
    labels = _LABELS + DOCKER_CONTAINERS * model.setup.engine
    for source in placement.endpoints:
        networks = list(source.addresses)
        forwarded = EMPTY if is_internal(model, networks) else frozenset([OUTSIDE_ADDRESS])
        yield Lookup(source, OUTSIDE_NAME, "", False, (forwarded,), ("NXDOMAIN",))
        yield from _lookups(model, placement, source, labels)


def _lookups(model: Model, placement: Placement, source: Endpoint, labels: Iterable[str]) -> Iterator[Lookup]:
    networks = list(source.addresses)
    has_ipv6 = any(model.networks[each].has_ipv6 for each in networks) and not model.setup.emulated
    for label, scope, ipv6 in product(labels, ["", *networks], [False, True][: 1 + has_ipv6]):
        if label != source.name:  # a task also knows its own name on the ingress network
            found = _candidates(model, placement, source, label, [scope] if scope else networks)
            answers = [frozenset(one for one in each if (":" in one) == ipv6) for each in found]
            first = _first(answers, ordered=source.owner != ATTACHED)
            yield Lookup(source, label, scope, ipv6, first, _codes(found))


def _names_of(task: Endpoint) -> tuple[str, ...]:
    return task.id, task.name, task.name.replace("_", "-").replace(".", "-")


def _unknown(source: Endpoint, name: str) -> Lookup:
    return Lookup(source, "", "", False, (EMPTY,), ("NXDOMAIN",), name)


def rare_lookups(model: Model, placement: Placement) -> Iterator[Lookup]:
    """Yield all names of each task, the names of stacks' services, and names on networks not joined."""
    labels = [one for each in model.services if each not in SERVICES for one in (each, f"tasks.{each}")]
    for source in placement.endpoints:
        yield from _lookups(model, placement, source, labels)
        for task in (each for each in placement.endpoints if each.owner != ATTACHED):
            for lookup, name in product(_lookups(model, placement, source, [task.name]), _names_of(task)):
                yield replace(lookup, spelling=_scoped(name, lookup.scope))
        for name, network in product(model.services, [*model.networks, "ingress"]):
            if network not in source.addresses:
                yield _unknown(source, f"{name}.{network}")


def lookups_of_starting(task: Endpoint, placement: Placement) -> Iterator[Lookup]:
    """Yield the lookups that find a task before it is healthy, with the addresses that they must include."""
    for network, addresses in task.addresses.items():
        own = frozenset(addresses[:1])
        everyone = own.union(each.addresses[network][0] for each in placement.of(task.owner))
        yield Lookup(task, f"tasks.{task.owner}", network, ":" in addresses[0], (everyone,))
        for source in (each for each in placement.endpoints if network in each.addresses):
            yield Lookup(source, task.id, network, ":" in addresses[0], (own,))


def lookups_of_ended(ended: Iterable[Endpoint], placement: Placement) -> Iterator[Lookup]:
    """Yield the former neighbours' lookups of each name that no successor has taken."""
    for task, source in product(ended, placement.endpoints):
        if task.owner != ATTACHED and task.addresses.keys() & source.addresses.keys():
            yield from (
                _unknown(source, e) for e in ([task.id] if placement.of(task.name) else _names_of(task))
            )


def _codes(found: list[list[str]]) -> tuple[str, ...]:
    """Tell an unknown name from one that lacks an IP version. A service without tasks may be either."""
    return ("NXDOMAIN",) if not found else ("NOERROR",) if all(found) else _DENIALS


def answer_of_own_servers(client: str, traits: frozenset[str]) -> Answer:
    """Return the answer for OUTSIDE_NAME if `--dns` names an overlay server that tells the client's address.

    The traits: it names a `virtual` IP, the network is `internal`, the client is `denied` by its policy, and
    the list is `mixed`, with the outside server second.
    """
    if "denied" not in traits:
        return frozenset([client])
    return frozenset([OUTSIDE_ADDRESS]) if "mixed" in traits and "internal" not in traits else EMPTY


def _owners(model: Model, label: str) -> list[str]:
    """Return the services or the container that can have this name."""
    if label in ALIASES:
        return [name for name, each in model.services.items() if label in each.networks.values()]
    name = label.removeprefix("tasks.").partition(".")[0]
    return [name] if name in model.services or name in model.containers else []


def _preferred(model: Model, source: Endpoint, networks: Iterable[str]) -> list[str]:
    """Return the encrypted networks, unless the source's resolver is that of 0.8.0."""
    is_old = (source.host, "worker") in model.outdated
    return [each for each in networks if model.networks[each].encrypted and not is_old]


def _candidates(
    model: Model, placement: Placement, source: Endpoint, label: str, networks: list[str]
) -> list[list[str]]:
    """Return the addresses of each owner on each network: the source's own stack first, then by network.

    An owner on an encrypted network hides those on plain ones, and an alias leads there too.
    """
    stack = model.services[source.owner].stack if source.owner in model.services else ""
    encrypted, found = _preferred(model, source, networks), []
    for named_on, owner in product(networks, _owners(model, label)):
        service = model.services.get(owner)
        if label in ALIASES and service.networks.get(named_on) != label:
            continue
        if service and named_on not in service.networks:
            continue
        shared = [each for each in encrypted if service and each in service.networks]
        network = named_on if named_on in encrypted or not shared else shared[0]
        if service and not service.dnsrr and label in (owner, *ALIASES):
            addresses = placement.virtual_ips[owner][network]
        else:
            holders = placement.of(label if label.startswith(f"{owner}.") else owner)
            addresses = [one for each in holders for one in each.addresses.get(network, [])]
        if addresses or service:
            is_foreign = not (stack and service and service.stack == stack)
            found.append((is_foreign, named_on not in encrypted, addresses))
    ranked = sorted(found, key=lambda each: each[:2])
    return [addresses for _, is_plain, addresses in ranked if ranked[0][1] or not is_plain]


def _first(answers: list[Answer], *, ordered: bool) -> tuple[Answer, ...]:
    """Return the first answer. The manual leaves open whether one without addresses hides the next."""
    last = next((at for at, each in enumerate(answers) if each and ordered), len(answers))
    return tuple(dict.fromkeys(answers[: last + 1])) or (EMPTY,)
