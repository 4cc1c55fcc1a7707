"""Retention of other nodes' endpoints after gossip has stopped listing them.

Gossip drops a node's endpoints when the node goes silent, and knows none after a restart. That node's
containers may still be running, because its worker only programs the kernel. So the data path retains an
endpoint

    while its node is silent     for as long as the managers list the node as a peer on the network
    once its node is back        for LINGER_S, in which the node announces the endpoints that it still has

and drops it immediately when the node leaves the network, or when another endpoint proves an equally recent
or newer assignment of its address. A retained endpoint gets new connections only while it is unconfirmed and
its group has no confirmed one. Every retained endpoint had its signature verified when it was received.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from itertools import chain
from pathlib import Path
from typing import Final

from swarmnet.core.differences import Index, removed_and_added
from swarmnet.core.network.dns_names import Address
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.host.system.files import replace_file

LINGER_S: Final = 30.0
"""The time that a returning node needs to announce everything, even when overloaded and at 20% packet loss.

Too long a time sends packets to an unused address; too short a time loses packets.
"""

UNCONFIRMED_S: Final = 0.5
"""The part of LINGER_S in which the node may still be silent. After it, the endpoint is probably gone."""


@dataclass(slots=True)
class _Retained:
    """A remote endpoint that stays in the data path although gossip no longer lists it."""

    endpoint: Endpoint
    missing_since: float | None = None
    """The time since which its node has been alive without announcing it."""

    def is_unconfirmed(self, now: float) -> bool:
        return self.missing_since is None or (
            self.endpoint.serving and now < self.missing_since + UNCONFIRMED_S
        )


class _Network:
    """One network's remote endpoints: `confirmed` by gossip, `retained` ones it dropped, `effective` both."""

    def __init__(self) -> None:
        self.confirmed: tuple[Endpoint, ...] = ()
        self.effective: tuple[Endpoint, ...] = ()
        self.retained: dict[Address, _Retained] = {}
        self._listed, self._local = (Index[Endpoint, Address](lambda each: each.ip) for _ in range(2))
        self._winners: dict[Address, list[Endpoint]] = {}
        self._confirmed: dict[int, Endpoint] = {}
        """The same endpoints by `id`, from which a tuple is built fastest."""

    def update(
        self, listed: Sequence[Endpoint], local: Sequence[Endpoint], may_retain: Callable[[_Retained], bool]
    ) -> None:
        changed = self._listed.update(listed) | self._local.update(local)
        changed |= {ip for ip, each in self.retained.items() if not may_retain(each)}
        for ip in sorted(changed, key=int):
            self._resolve(ip, may_retain)
        if changed:
            self.confirmed = tuple(self._confirmed.values())
            self.effective = self.confirmed + tuple(each.endpoint for each in self.retained.values())

    def _resolve(self, ip: Address, may_retain: Callable[[_Retained], bool]) -> None:
        """Give an address to the endpoints with its most recent assignment."""
        previous = self.retained.pop(ip, None)
        for each in self._winners.pop(ip, ()):
            previous = _Retained(self._confirmed.pop(id(each)))
        highest = max((each.number for each in self._listed[ip] + self._local[ip]), default=-1)
        if previous is not None and previous.endpoint.number > highest and may_retain(previous):
            self.retained[ip] = previous
        elif winners := [each for each in self._listed[ip] if each.number == highest]:
            self._winners[ip] = winners
            self._confirmed |= {id(each): each for each in winners}


class RemoteEndpoints:
    """The current and retained remote endpoints of each network. Times are seconds on a monotonic clock."""

    def __init__(self, saved: Iterable[Endpoint] = ()) -> None:
        self._networks: defaultdict[str, _Network] = defaultdict(_Network)
        for endpoint in saved:
            self._networks[endpoint.network_id].retained[endpoint.ip] = _Retained(endpoint)
        for network in self._networks.values():
            network.effective = tuple(each.endpoint for each in network.retained.values())

    def update(
        self,
        network_id: str,
        listed: tuple[Endpoint, ...],
        peers: frozenset[str],
        alive: frozenset[str],
        now: float,
        *,
        local: Sequence[Endpoint] = (),
    ) -> tuple[Endpoint, ...]:
        """Return a network's remote endpoints: those `listed` by gossip, and missing ones that may still
        exist. Leave out those whose address was assigned more recently to another, such as a `local` one.
        """
        network = self._networks[network_id]
        network.update(
            listed,
            local,
            lambda each: (
                each.endpoint.node_id in peers and _should_retain(each, each.endpoint.node_id in alive, now)
            ),
        )
        return network.effective

    def confirmed(self, network_id: str) -> tuple[Endpoint, ...]:
        """Return the remote endpoints that gossip lists, except those whose address has been reassigned."""
        return self._networks[network_id].confirmed

    def unconfirmed(self, network_id: str, now: float) -> tuple[Endpoint, ...]:
        """Return the endpoints that gossip dropped only because their nodes are, or just were, silent."""
        retained = self._networks[network_id].retained.values()
        return tuple(each.endpoint for each in retained if each.is_unconfirmed(now))

    def keep_only(self, network_ids: Iterable[str]) -> None:
        """Forget the remote endpoints of all networks except `network_ids`."""
        for gone in self._networks.keys() - set(network_ids):
            del self._networks[gone]

    def next_deadline(self, now: float) -> float | None:
        """Return when an endpoint that gossip dropped next leaves load balancing or is removed, or None."""
        retained = (each for network in self._networks.values() for each in network.retained.values())
        times = (
            each.missing_since + (UNCONFIRMED_S if each.is_unconfirmed(now) else LINGER_S)
            for each in retained
            if each.missing_since is not None
        )
        return min(times, default=None)

    def all_endpoints(self) -> tuple[Endpoint, ...]:
        return tuple(chain.from_iterable(network.effective for network in self._networks.values()))


def _should_retain(retained: _Retained, is_alive: bool, now: float) -> bool:
    """Report whether to keep an endpoint that gossip dropped: while its node is silent, and shortly after."""
    retained.missing_since = (retained.missing_since or now) if is_alive else None
    return retained.missing_since is None or now - retained.missing_since < LINGER_S


def load(path: Path) -> RemoteEndpoints:
    """Return the endpoints that the previous process saved; none if the file is missing or unreadable."""
    try:  # a row ends in the endpoint's number and names; 0.1.0 saved neither
        return RemoteEndpoints(
            Endpoint(
                network_id,
                id_,
                ip_address(ip),
                mac,
                node_id,
                bool(serving),
                sum(more[:1]),
                names=tuple(more[1:]),
            )
            for network_id, id_, ip, mac, node_id, serving, *more in json.loads(path.read_bytes())
        )
    except (FileNotFoundError, ValueError, TypeError):
        return RemoteEndpoints()


class EndpointsFile:
    """The writer of the file that `load` reads. It encodes each endpoint only once."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._encoded: Sequence[Endpoint] = ()
        self._rows: dict[int, bytes] = {}

    def save(self, endpoints: Sequence[Endpoint]) -> None:
        """Save the endpoints, without fsync: like the kernel's state, they need not survive a reboot."""
        removed, added = removed_and_added(self._encoded, endpoints)
        self._encoded = endpoints
        for each in removed:
            del self._rows[id(each)]
        for e in added:
            row = [e.network_id, e.id, str(e.ip), e.mac, e.node_id, e.serving, e.number, *e.names]
            self._rows[id(e)] = json.dumps(row).encode()
        replace_file(self._path, b"[%b]" % b",".join(self._rows.values()), durable=False)
