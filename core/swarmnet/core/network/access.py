"""The one decision of what a sandbox may send and receive.

The data path and the resolver apply an `Access`. Validation and `policy check` ask it about a service.
Each network's own policy, between the sandboxes on it, is in policy.py.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from ipaddress import IPv6Address, ip_address, ip_network
from typing import Final, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.addressing.networks import has_open_egress
from swarmnet.core.network.datapath.desired import StoreServer
from swarmnet.core.network.datapath.ports import DAEMON_PORTS, closed_vxlan_ports
from swarmnet.core.network.nat.egress import METADATA
from swarmnet.core.network.rules import egress_policy, policy
from swarmnet.core.network.rules.policy import Mode

_EVERYWHERE: Final = ("0.0.0.0/0", "::/0")


class Reason(Enum):
    """The ground for the verdict on a connection to the outside, in the order of precedence."""

    CLOSED = auto()
    """The destination is a link-local or metadata address, or one of the swarm's own ports."""
    INTERNAL = auto()
    POLICY_OFF = auto()
    RULE = auto()
    LEARNING = auto()
    NO_RULE = auto()


class Decision(NamedTuple):
    reason: Reason
    rule: types.EgressRule | None = None

    @property
    def passes(self) -> bool:
        return self.reason in (Reason.POLICY_OFF, Reason.RULE, Reason.LEARNING)


@dataclass(frozen=True, slots=True)
class Access:
    """What a sandbox may send and receive."""

    networks: tuple[str, ...]
    """The ids of the networks whose members it may address by name. The ingress network is not one."""
    has_egress: bool
    """True if it has a way to the outside. Without one, it can only answer clients of the routing mesh."""
    is_open: bool
    """True if it is exempt from the restrictions on metadata addresses, the swarm's ports and the store."""
    mode: Mode = Mode.OFF
    rules: Sequence[types.EgressRule] = ()

    @property
    def forwards_dns(self) -> bool:
        """True if its queries for other names go to outside servers. A query can carry data out."""
        return self.has_egress

    def serves(self, port: types.PublishedPort) -> bool:
        """Report whether a published port reaches it. A host-mode port enters by the way to the outside."""
        return self.has_egress or port.mode != types.PUBLISH_MODE_HOST

    def to_outside(self, wanted: types.EgressRule, vxlan_port: int) -> Decision:
        """Decide on a new connection to one port of an address, of a name, or of an unknown address."""
        if self.is_closed(wanted, vxlan_port):
            return Decision(Reason.CLOSED)
        if not self.has_egress:
            return Decision(Reason.INTERNAL)
        if self.mode is Mode.OFF:
            return Decision(Reason.POLICY_OFF)
        # A name's addresses are unknown here, but a rule for all addresses includes them.
        anywhere = () if egress_policy.network_of(wanted.destination) else _EVERYWHERE
        for each in (wanted.destination, *anywhere):
            if rule := egress_policy.allowing_rule(self.rules, each, wanted.protocol, wanted.first_port):
                return Decision(Reason.RULE, rule)
        return Decision(Reason.LEARNING if self.mode is Mode.LEARN else Reason.NO_RULE)

    def is_closed(self, wanted: types.EgressRule, vxlan_port: int) -> bool:
        """Report whether the host's firewall closes all of a destination, whatever the rules."""
        protocol = policy.format_ports(wanted.protocol, 0)
        port = wanted.first_port if wanted.last_port in (0, wanted.first_port) else 0
        if protocol == "udp" and port in closed_vxlan_ports(vxlan_port):
            return True
        if self.is_open:
            return False
        subnet = egress_policy.network_of(wanted.destination)
        closed = map(ip_network, METADATA)
        if subnet and (subnet.is_link_local or any(subnet[0] in e and subnet[-1] in e for e in closed)):
            return True
        return port in DAEMON_PORTS.get(protocol, ())


def closed_store(servers: Iterable[StoreServer], own: Collection[str]) -> tuple[StoreServer, ...]:
    """Decide what is closed for a cluster store with these servers, on a host with the addresses `own`.

    A server on this host may listen on all its addresses, so its port is closed on each. Loopback and
    link-local addresses are left out, because no sandbox reaches them.
    """
    closed: set[StoreServer] = set()
    for address, port in servers:
        ip = ip_address(address)
        if isinstance(ip, IPv6Address):
            ip = ip.ipv4_mapped or IPv6Address(ip.packed)  # without a zone
        is_here = ip.is_loopback or ip.is_unspecified or str(ip) in own
        found = map(ip_address, own) if is_here else (ip,)
        closed.update(StoreServer(str(e), port) for e in found if not (e.is_loopback or e.is_link_local))
        if is_here:
            closed.add(StoreServer("", port))
    return tuple(sorted(closed))


def access_of(
    networks: Iterable[types.Network | None], mode: Mode = Mode.OFF, rules: Sequence[types.EgressRule] = ()
) -> Access:
    """Decide the access of a sandbox on these networks, with an egress mode and its rules.

    As in Docker, a sandbox has no egress if it has networks and all of them are internal. The ingress
    network does not count. None stands for a network that the node has lost, which counts as internal.
    """
    joined = list(networks)
    ordinary = [each for each in joined if each is None or not each.ingress]
    return Access(
        tuple(each.meta.id for each in ordinary if each is not None),
        has_egress=not ordinary or any(each is not None and not each.internal for each in ordinary),
        is_open=any(each is not None and has_open_egress(each.options) for each in joined),
        mode=mode,
        rules=rules,
    )


def preferred_networks(networks: Iterable[types.Network]) -> frozenset[str]:
    """Return the ids of the networks whose addresses a name prefers, so that traffic is encrypted."""
    return frozenset(each.meta.id for each in networks if each.encrypted and not each.ingress)
