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
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address
from itertools import chain
from pathlib import Path
from typing import Final

from swarmnet.core.network.endpoints import Endpoint, latest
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


@dataclass(slots=True)
class _Network:
    """One network's remote endpoints: `current` from gossip, `retained` ones it dropped, `effective` both."""

    current: tuple[Endpoint, ...] = ()
    retained: list[_Retained] = field(default_factory=list)
    effective: tuple[Endpoint, ...] = ()


class RemoteEndpoints:
    """The current and retained remote endpoints of each network. Times are seconds on a monotonic clock."""

    def __init__(self, saved: Iterable[Endpoint] = ()) -> None:
        self._networks: defaultdict[str, _Network] = defaultdict(_Network)
        for endpoint in saved:
            network = self._networks[endpoint.network_id]
            network.retained.append(_Retained(endpoint))
            network.effective += (endpoint,)

    def update(
        self,
        network_id: str,
        listed: tuple[Endpoint, ...],
        peers: frozenset[str],
        alive: frozenset[str],
        now: float,
    ) -> tuple[Endpoint, ...]:
        """Return a network's remote endpoints: those `listed` by gossip, and missing ones that may still
        exist.
        """
        network = self._networks[network_id]
        if listed is not network.current:
            same = set(map(id, listed))
            network.retained += [_Retained(each) for each in network.current if id(each) not in same]
            network.current = listed
        elif not network.retained:
            return network.effective
        if network.retained:
            taken = _highest_numbers(listed)
            network.retained = [
                retained
                for retained in network.retained
                if retained.endpoint.node_id in peers
                and not _is_taken(taken, retained.endpoint)
                and _should_retain(retained, retained.endpoint.node_id in alive, now)
            ]
        effective = latest((*listed, *(each.endpoint for each in network.retained)))
        if effective != network.effective:
            network.effective = effective
        return network.effective

    def unconfirmed(self, network_id: str, now: float) -> tuple[Endpoint, ...]:
        """Return the endpoints that gossip dropped only because their nodes are, or just were, silent."""
        return tuple(
            retained.endpoint
            for retained in self._networks[network_id].retained
            if retained.missing_since is None or now - retained.missing_since < UNCONFIRMED_S
        )

    def keep_only(self, network_ids: Iterable[str]) -> None:
        """Forget the remote endpoints of all networks except `network_ids`."""
        for gone in self._networks.keys() - set(network_ids):
            del self._networks[gone]

    def next_deadline(self, now: float) -> float | None:
        """Return when an endpoint that gossip dropped next leaves load balancing or is removed, or None."""
        retained = (each for network in self._networks.values() for each in network.retained)
        since = [each.missing_since for each in retained if each.missing_since is not None]
        return min(
            (s + (LINGER_S if s + UNCONFIRMED_S <= now else UNCONFIRMED_S) for s in since), default=None
        )

    def all_endpoints(self) -> tuple[Endpoint, ...]:
        return tuple(chain.from_iterable(network.effective for network in self._networks.values()))


def _highest_numbers(listed: Iterable[Endpoint]) -> dict[object, int]:
    """Return the highest assignment number for each IP address and MAC among the endpoints."""
    numbers: dict[object, int] = {}
    for endpoint in listed:
        for address in (endpoint.ip, endpoint.mac):
            numbers[address] = max(endpoint.number, numbers.get(address, 0))
    return numbers


def _is_taken(taken: Mapping[object, int], endpoint: Endpoint) -> bool:
    return any(taken.get(address, -1) >= endpoint.number for address in (endpoint.ip, endpoint.mac))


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


def save(path: Path, endpoints: Iterable[Endpoint]) -> None:
    """Save the remote endpoints, without fsync: like the kernel's state, they need not survive a reboot."""
    rows = [
        [e.network_id, e.id, str(e.ip), e.mac, e.node_id, e.serving, e.number, *e.names] for e in endpoints
    ]
    replace_file(path, json.dumps(rows).encode(), durable=False)
