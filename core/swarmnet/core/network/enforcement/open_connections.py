"""The review of the connections that are open when a network's policy changes, from local sockets.

Packets cannot tell which end is the server: an idle connection sends none, and only a SYN shows it.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple

from swarmnet.api.v1 import flows_pb2
from swarmnet.core.network.datapath.desired import DesiredNetwork, DesiredSandbox
from swarmnet.core.network.endpoints import mac_of_packed
from swarmnet.core.network.enforcement.ruleset import FIRST_EPHEMERAL_PORT, Expected, Severed
from swarmnet.core.network.rules.network_elements import IP_PROTOCOLS, Rules
from swarmnet.core.network.rules.policy import Mode

TCP: Final = 6
UDP: Final = 17


class Socket(NamedTuple):
    """A socket of a sandbox. One that listens or is not connected has no `peer_port`. `peer` is packed."""

    protocol: int
    port: int
    peer: bytes
    peer_port: int


@dataclass(slots=True)
class Review:
    """The connections that no rule allows, those of them that must be severed, and the UDP clients."""

    without_rule: list[flows_pb2.Flow] = field(default_factory=list)
    severed: dict[str, frozenset[Severed]] = field(default_factory=dict)
    expected: list[Expected] = field(default_factory=list)


class Reviewer:
    """Judges the sockets of a network's local sandboxes by its rules, and gathers the `result`."""

    def __init__(self, network: DesiredNetwork, sandboxes: Iterable[DesiredSandbox], rules: Rules) -> None:
        self._rules, self.result = rules, Review()
        self._is_learning = network.policy is not None and network.policy.mode is Mode.LEARN
        self._subnets = list(map(ip_network, network.subnets))
        self._owners = {each.mac: each.id for each in network.endpoints}
        for sandbox in sandboxes:
            self._owners |= {
                e.mac: e.id or sandbox.id for e in sandbox.endpoints if e.network_id == network.id
            }
        self._virtuals = {each.address: each.targets for each in network.virtuals}

    def add(self, sandbox: str, mac: str, sockets: Sequence[Socket]) -> None:
        """Review one sandbox, given its name and its MAC on the network."""
        severed = set[Severed]()
        listening = {(each.protocol, each.port) for each in sockets if not each.peer_port}
        for protocol, port, peer, peer_port in sockets:
            is_server = (protocol, port) in listening and protocol == TCP
            is_client = not is_server and port >= FIRST_EPHEMERAL_PORT
            if not peer_port and is_client:
                self.result.expected.append(Expected(mac, sandbox, port))
            for other in self._macs_at(peer, mac) if peer_port else ():
                may_be_client = is_client or peer_port < FIRST_EPHEMERAL_PORT
                if may_be_client and protocol == UDP and (identity := self._identity(other)):
                    self.result.expected.append(Expected(mac, sandbox, port, identity, peer_port))
                if is_server:
                    severed.update(self._judge(Severed(other, mac, protocol, peer_port, port)))
                elif is_client and peer_port < FIRST_EPHEMERAL_PORT:
                    severed.update(self._judge(Severed(mac, other, protocol, port, peer_port)))
        self.result.severed[sandbox] = frozenset(severed)

    def _macs_at(self, packed: bytes, own: str) -> list[str]:
        """Return the MACs of the other endpoints that an address on the network may stand for."""
        address = ip_address(packed)
        if not any(address in each for each in self._subnets):
            return []
        targets = self._virtuals.get(str(address), (str(address),))
        macs = (mac_of_packed(ip_address(each).packed) for each in targets)
        return [each for each in macs if each != own and each in self._owners]

    def _identity(self, mac: str) -> int:
        return self._rules.identity_of(self._owners[mac])

    def _judge(self, connection: Severed) -> Iterator[Severed]:
        """List a connection if no rule allows it, and yield it if the kernel would still let it pass."""
        client, server, rules = (
            self._identity(connection.client),
            self._identity(connection.server),
            self._rules,
        )
        if rules.allows(client, server, connection.protocol, connection.port):
            return
        self.result.without_rule.append(
            flows_pb2.Flow(
                source=rules.names[client],
                destination=rules.names[server],
                protocol=IP_PROTOCOLS[connection.protocol],
                port=connection.port,
                verdict=flows_pb2.VERDICT_WOULD_DENY if self._is_learning else flows_pb2.VERDICT_DENIED,
            )
        )
        if not self._is_learning and rules.allows(
            server, client, connection.protocol, connection.client_port
        ):
            yield connection
