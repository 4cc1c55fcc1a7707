"""A sandbox's extra hosts: NAME:ADDRESS entries, in which `host-gateway` stands for the sandbox's host."""

from collections.abc import Iterable
from typing import Final

HOST_GATEWAY: Final = "host-gateway"


def host_pairs(entries: Iterable[str], gateway: str) -> list[tuple[str, str]]:
    """Return the (name, address) pairs. Without a `gateway`, omit the names that stand for it."""
    return [
        (name, gateway if address == HOST_GATEWAY else address)
        for name, _, address in (each.partition(":") for each in entries)
        if gateway or address != HOST_GATEWAY
    ]
