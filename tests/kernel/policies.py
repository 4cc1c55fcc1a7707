"""A dual-stack network with a policy on lab hosts, described by its tasks and rules."""

import socket
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import sha256
from ipaddress import IPv6Network, ip_address
from typing import Final

from tests.kernel.hosts import NETWORK, Host, desired
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.ids import NO_SERVICE
from swarmnet.core.network.datapath.desired import Desired, DesiredSandbox, LocalEndpoint
from swarmnet.core.network.endpoints import Endpoint, mac_of, paired_ipv6
from swarmnet.core.network.rules.network_elements import NetworkPolicy, policy_of
from swarmnet.core.network.rules.policy import ATTACHED, OPTION, parse_rules
from swarmnet.worker.network.overlay.namespaces import Namespaces

NETWORK_NAME: Final = "back"
_SUBNET_V6: Final = IPv6Network("fd00:5::/64")
_SERVICES: Final = 50
Rules = Mapping[str, Sequence[str]]
"""The rules of every service on the network, by its name."""


def _mark(service: str) -> str:
    return NO_SERVICE if service == ATTACHED else sha256(service.encode()).hexdigest()[:9]


@dataclass(frozen=True)
class Task:
    """A task with the address 10.0.1.`number`. `serial` tells successive tasks apart."""

    service: str
    host: Host
    number: int
    serial: int = 0

    @cached_property
    def id(self) -> str:
        unique = f"{self.service} {self.host.name} {self.number} {self.serial}"
        return sha256(unique.encode()).hexdigest()[:16] + _mark(self.service)

    @cached_property
    def endpoint(self) -> Endpoint:
        return Endpoint(NETWORK, self.id, ip_address(self.ip()), mac_of(self.ip()), self.host.name)

    @cached_property
    def sandbox(self) -> DesiredSandbox:
        addresses = f"{self.ip()}/24", f"{self.ip(6)}/64"
        return DesiredSandbox(self.id, (LocalEndpoint(NETWORK, addresses, self.endpoint.mac),))

    @property
    def namespaces(self) -> Namespaces:
        return Namespaces(self.host.datapath.sandbox_namespace(self.id).parent)

    def ip(self, version: int = 4) -> str:
        address = f"10.0.1.{self.number}"
        return address if version == 4 else paired_ipv6(address, _SUBNET_V6)

    def open(self, family: int, kind: int, protocol: int = 0) -> socket.socket:
        with self.namespaces.entered(self.host.datapath.sandbox_namespace(self.id).name):
            opened = socket.socket(family, kind, protocol)
        opened.settimeout(TIMEOUT_S)
        return opened


def make_rules(count: int) -> Rules:
    """Return rules among 50 services. A tenth have port ranges, and a tenth apply to any source."""
    rules: dict[str, list[str]] = {f"s{each}": [] for each in range(_SERVICES)}
    rules["s1"] += ("s0:7001", "s0:7002")
    for number in range(count - 2):
        source, port = f"s{number * 7 // _SERVICES % _SERVICES}", 10_000 + number
        special = {0: f"*:{port}", 1: f"{source}:{port}-{port + 99}"}
        rules[f"s{number % _SERVICES}"].append(special.get(number % 10, f"{source}:{port}"))
    return rules


def stack_of(service: str) -> str:
    return service.rpartition("_")[0]


def make_policy(tasks: Iterable[Task], rules: Rules, mode: str = "enforce") -> NetworkPolicy | None:
    """Return the policy that the managers would assign."""
    assigned = dispatcher.AssignedNetwork()
    assigned.network.name, assigned.network.options[OPTION] = NETWORK_NAME, mode
    for name, texts in rules.items():
        assigned.services.add(id=_mark(name), name=name, stack=stack_of(name), allow_from=parse_rules(texts))
    marks: dict[str, set[str]] = {}
    for task in tasks:
        marks.setdefault(task.host.name, set()).add(_mark(task.service))
    for node, each in marks.items():
        assigned.peers.add(node_id=node, service_marks=each)
    return policy_of(assigned, tuple(each.SerializeToString() for each in assigned.services))


def state_of(
    host: Host, tasks: Sequence[Task], policy: NetworkPolicy | None, *, encrypted: bool = False
) -> Desired:
    peers = dict.fromkeys(each.host for each in tasks if each.host is not host)
    base = desired(host, *peers, encrypted=encrypted, slots=0)
    network = replace(
        base.networks[0],
        subnets=("10.0.1.0/24", str(_SUBNET_V6)),
        endpoints=tuple(each.endpoint for each in tasks if each.host is not host),
        policy=policy,
    )
    return replace(
        base, networks=(network,), sandboxes=tuple(each.sandbox for each in tasks if each.host is host)
    )


def deploy(
    tasks: Sequence[Task],
    rules: Rules,
    mode: str = "enforce",
    *,
    on: Sequence[Host] = (),
    encrypted: bool = False,
) -> None:
    """Apply the tasks and rules on the hosts `on`, or on all that have a task."""
    for host in on or dict.fromkeys(each.host for each in tasks):
        report = host.apply(state_of(host, tasks, make_policy(tasks, rules, mode), encrypted=encrypted))
        assert (report.networks[NETWORK].error, report.sandboxes) == ("", {}), report
