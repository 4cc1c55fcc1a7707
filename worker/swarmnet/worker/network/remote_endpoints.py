"""The endpoints of other nodes that the data path goes by.

Gossip forgets a node's endpoints as soon as it hears nothing of that node, and knows none at all after a
restart. The node's tasks may well go on: what stopped is a process that only programs the kernel. So an
endpoint that gossip no longer tells of is believed on

    while its node is silent            for as long as the managers count that node among the network's peers
    when its node is there again        for a while, in which the node tells what it still has

and ends at once when the managers take the node off the network, or somebody else proves to have been given
its address no earlier. New connections are another matter: they go to it only while it is in doubt, and
nobody surer is there. Endpoints are signed by the managers; nothing here is believed that was not verified
when it was heard.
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
"""A node that came back has told everything by then, also where every fifth packet of gossip is lost and its
host has no time for it. To believe an endpoint too long sends packets to nobody; too short loses them."""

DOUBT_S: Final = 0.5
"""The part of that time in which the node may still be silent; from then on its task has probably ended."""


@dataclass(slots=True)
class _Former:
    """An endpoint that gossip did not tell of when it was last asked."""

    endpoint: Endpoint
    missing_since: float | None = None
    """Since when its node speaks without telling of it."""


@dataclass(slots=True)
class _Network:
    """`believed` is all of `current` and of `former`: the same object until that changes."""

    current: tuple[Endpoint, ...] = ()
    former: list[_Former] = field(default_factory=list)
    believed: tuple[Endpoint, ...] = ()


class RemoteEndpoints:
    """What is believed of each network's endpoints. Times are in seconds, of one monotonic clock."""

    def __init__(self, remembered: Iterable[Endpoint] = ()) -> None:
        self._networks: defaultdict[str, _Network] = defaultdict(_Network)
        for endpoint in remembered:
            network = self._networks[endpoint.network_id]
            network.former.append(_Former(endpoint))
            network.believed += (endpoint,)

    def update(
        self,
        network_id: str,
        heard: tuple[Endpoint, ...],
        peers: frozenset[str],
        speaking: frozenset[str],
        now: float,
    ) -> tuple[Endpoint, ...]:
        """What to believe. `heard` is what gossip tells now, `speaking` the nodes that gossip can ask."""
        network = self._networks[network_id]
        if heard is not network.current:
            same = set(map(id, heard))
            network.former += [_Former(each) for each in network.current if id(each) not in same]
            network.current = heard
        elif not network.former:
            return network.believed
        if network.former:
            taken = _taken(heard)
            network.former = [
                former
                for former in network.former
                if former.endpoint.node_id in peers
                and not _is_taken(taken, former.endpoint)
                and _holds(former, former.endpoint.node_id in speaking, now)
            ]
        believed = latest((*heard, *(each.endpoint for each in network.former)))
        if believed != network.believed:
            network.believed = believed
        return network.believed

    def doubtful(self, network_id: str, now: float) -> tuple[Endpoint, ...]:
        """The believed endpoints that gossip does not tell of now, and that may well be there."""
        return tuple(
            former.endpoint
            for former in self._networks[network_id].former
            if former.missing_since is None or now - former.missing_since < DOUBT_S
        )

    def keep_only(self, network_ids: Iterable[str]) -> None:
        """Forget every other network."""
        for gone in self._networks.keys() - set(network_ids):
            del self._networks[gone]

    def next_end(self, now: float) -> float | None:
        """When the next endpoint is in doubt no more, or believed no more, if nothing is heard of it."""
        former = (each for network in self._networks.values() for each in network.former)
        since = [each.missing_since for each in former if each.missing_since is not None]
        return min((s + (LINGER_S if s + DOUBT_S <= now else DOUBT_S) for s in since), default=None)

    def everything(self) -> tuple[Endpoint, ...]:
        return tuple(chain.from_iterable(network.believed for network in self._networks.values()))


def _taken(heard: Iterable[Endpoint]) -> dict[object, int]:
    """The number of the latest endpoint that has an address or a MAC, by that address or MAC."""
    numbers: dict[object, int] = {}
    for endpoint in heard:
        for address in (endpoint.ip, endpoint.mac):
            numbers[address] = max(endpoint.number, numbers.get(address, 0))
    return numbers


def _is_taken(taken: Mapping[object, int], endpoint: Endpoint) -> bool:
    return any(taken.get(address, -1) >= endpoint.number for address in (endpoint.ip, endpoint.mac))


def _holds(former: _Former, speaks: bool, now: float) -> bool:
    """Whether it is still believed; also notes since when its node speaks."""
    former.missing_since = (former.missing_since or now) if speaks else None
    return former.missing_since is None or now - former.missing_since < LINGER_S


def load(path: Path) -> RemoteEndpoints:
    """What the predecessor of this process believed; nothing if the host restarted or it is unreadable."""
    try:
        return RemoteEndpoints(
            Endpoint(network_id, id_, ip_address(ip), mac, node_id, bool(serving), *number)
            for network_id, id_, ip, mac, node_id, serving, *number in json.loads(path.read_bytes())
        )
    except (FileNotFoundError, ValueError, TypeError):
        return RemoteEndpoints()


def save(path: Path, endpoints: Iterable[Endpoint]) -> None:
    """Replace the file; like the kernel's state that it mirrors, it need not outlive the host."""
    rows = [[e.network_id, e.id, str(e.ip), e.mac, e.node_id, e.serving, e.number] for e in endpoints]
    replace_file(path, json.dumps(rows).encode(), durable=False)
