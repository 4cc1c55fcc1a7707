"""The file of DNS views, from which a restarted worker answers queries before it reaches a manager."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from swarmnet.core.network.dns_names import Address, View, Zone
from swarmnet.host.system.files import replace_file


def load(path: Path) -> dict[str, View]:
    """Return each sandbox's saved DNS view, by sandbox id; none if the file is missing or unreadable."""
    try:
        stored = json.loads(path.read_bytes())
        zones = [_zone(*each) for each in stored["zones"]]
        return {
            sandbox_id: View(
                hostname,
                _addresses(addresses),
                tuple(zones[n] for n in numbers),
                bool(forwards),
                tuple(resolvers),
            )
            for sandbox_id, (hostname, addresses, numbers, forwards, resolvers) in stored["tasks"].items()
        }
    except (FileNotFoundError, ValueError, TypeError, LookupError, AttributeError):
        return {}


def save(path: Path, views: Mapping[str, View]) -> None:
    """Write the sandboxes' DNS views to `path` atomically. A zone that several share is written once."""
    zones = list({id(zone): zone for view in views.values() for zone in view.zones}.values())
    numbers = {id(zone): number for number, zone in enumerate(zones)}
    tasks = {
        sandbox_id: [
            view.hostname,
            _strings(view.addresses),
            [numbers[id(zone)] for zone in view.zones],
            view.forwards,
            view.resolvers,
        ]
        for sandbox_id, view in views.items()
    }
    content = {"zones": [_row(zone) for zone in zones], "tasks": tasks}
    replace_file(path, json.dumps(content).encode(), durable=False)  # it need not survive a reboot


def _row(zone: Zone) -> list[Any]:
    addresses = {name: _strings(each) for name, each in zone.addresses.items()}
    return [zone.network, zone.subnets, addresses, {str(ip): name for ip, name in zone.names.items()}]


def _zone(network: str, subnets: list[str], addresses: dict[str, list[str]], names: dict[str, str]) -> Zone:
    return Zone(
        network,
        tuple(subnets),
        {name: _addresses(each) for name, each in addresses.items()},
        {ip_address(ip): name for ip, name in names.items()},
    )


def _strings(addresses: Iterable[Address]) -> list[str]:
    return [str(each) for each in addresses]


def _addresses(texts: Iterable[str]) -> tuple[Address, ...]:
    return tuple(ip_address(each) for each in texts)
