"""What tasks could look up last, as a file, so that a new worker answers them before it hears of managers."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from swarmnet.core.network.dns_names import Address, View, Zone
from swarmnet.host.system.files import replace_file


def load(path: Path) -> dict[str, View]:
    """The views that were kept, by task id; none if the host restarted or the file is unreadable."""
    try:
        stored = json.loads(path.read_bytes())
        zones = [_zone(*each) for each in stored["zones"]]
        return {
            task_id: View(
                hostname, _addresses(addresses), tuple(zones[n] for n in numbers), bool(forwards), tuple(more)
            )
            for task_id, (hostname, addresses, numbers, forwards, more) in stored["tasks"].items()
        }
    except (FileNotFoundError, ValueError, TypeError, LookupError, AttributeError):
        return {}


def save(path: Path, views: Mapping[str, View]) -> None:
    """Replace the file. Zones that tasks share are written once."""
    zones = list({id(zone): zone for view in views.values() for zone in view.zones}.values())
    numbers = {id(zone): number for number, zone in enumerate(zones)}
    tasks = {
        task_id: [
            view.hostname,
            _texts(view.addresses),
            [numbers[id(zone)] for zone in view.zones],
            view.forwards,
            view.resolvers,
        ]
        for task_id, view in views.items()
    }
    content = {"zones": [_row(zone) for zone in zones], "tasks": tasks}
    replace_file(path, json.dumps(content).encode(), durable=False)  # it goes with the host's memory


def _row(zone: Zone) -> list[Any]:
    addresses = {name: _texts(each) for name, each in zone.addresses.items()}
    return [zone.network, zone.subnets, addresses, {str(ip): name for ip, name in zone.names.items()}]


def _zone(network: str, subnets: list[str], addresses: dict[str, list[str]], names: dict[str, str]) -> Zone:
    return Zone(
        network,
        tuple(subnets),
        {name: _addresses(each) for name, each in addresses.items()},
        {ip_address(ip): name for ip, name in names.items()},
    )


def _texts(addresses: Iterable[Address]) -> list[str]:
    return [str(each) for each in addresses]


def _addresses(texts: Iterable[str]) -> tuple[Address, ...]:
    return tuple(ip_address(each) for each in texts)
