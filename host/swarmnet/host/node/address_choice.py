"""The local address that a node chooses when it joins a swarm, and keeps across restarts."""

import asyncio
import json
import socket
from collections.abc import Callable, Collection, Sequence
from contextlib import aclosing, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

import structlog

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import BOOTSTRAP_PORT
from swarmnet.core.text import hostport
from swarmnet.host.aio.reachability import Port, probe_addresses
from swarmnet.host.system import own_address
from swarmnet.host.system.files import replace_file

log = structlog.get_logger()

FILE: Final = "address.json"
Detect = Callable[[int], str]
"""Returns the host's default address of an IP version (0: either), or raises InvalidArgument."""


class Choice(NamedTuple):
    """A local address. With an `interface`, only another address of that interface may replace it.

    Traffic therefore does not move to a public network while a private one or a VPN is down.
    """

    address: str
    interface: str = ""
    provisional: bool = False
    """If set, the node joined its own host's manager, which says nothing about the way to other hosts."""

    def current(self, detect: Detect) -> Choice:
        """Return the replacement if the host has lost the address and has one, or else this choice."""
        present, version = own_address.addresses(), own_address.version_of(self.address)
        if self.address in present:
            return self
        if self.interface:
            fresh = own_address.on_interface(self.interface, version, present)
            return self._replace(address=fresh or self.address)
        with suppress(InvalidArgument):
            return self._replace(address=detect(version))
        return self


def at_start(state_dir: Path, detect: Detect, version: int = 0) -> Choice:
    """Return a member's saved choice, or else the host's default address. Raises like `detect`."""
    saved = load(state_dir)
    if saved is not None and version in (0, own_address.version_of(saved.address)):
        choice = saved.current(detect)
        if not own_address.is_local(choice.address):
            log.warning(
                "waiting for this node's address",
                address=choice.address,
                interface=choice.interface,
                hint="Restore it, or restart with --advertise-addr.",
            )
        return choice
    return Choice(detect(version))


async def towards(managers: Sequence[str], versions: Collection[int], detect: Detect) -> Choice | None:
    """Return the address by which this host reaches one of `managers` (HOST[:PORT]), unless it is loopback.

    `versions` are the usable IP versions, the preferred one first. Raise InvalidArgument for a bad address.
    """
    for manager in await _answering([hostport.with_port(each, BOOTSTRAP_PORT) for each in managers]):
        resolved, present = await _resolve(hostport.host_of(manager)), own_address.addresses()
        for target in (
            each for version in versions for each in resolved if own_address.version_of(each) == version
        ):
            source = target if target in present else own_address.source_towards(target)
            if source in present and not ip_address(source).is_loopback:
                with suppress(InvalidArgument):
                    if source == detect(own_address.version_of(source)):
                        return Choice(source, provisional=source == target)
                return Choice(source, present[source])
    return None


async def _answering(managers: list[str]) -> list[str]:
    """Return the first of several addresses that accepts connections, or else all of them."""
    if len(managers) > 1:
        async with aclosing(probe_addresses(managers)) as probes:
            async for address, port in probes:
                if port is Port.WORTH_TRYING and await _resolve(hostport.host_of(address)):
                    return [address]
    return managers


async def _resolve(host: str) -> list[str]:
    with suppress(ValueError):
        return [str(ip_address(host))]
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, ValueError:
        return []
    return [str(each[4][0]) for each in found]


def load(state_dir: Path) -> Choice | None:
    """Return the saved choice, or None if there is none or it is damaged."""
    try:
        saved = json.loads((state_dir / FILE).read_bytes())
        return Choice(str(ip_address(saved["address"])), str(saved["interface"]), bool(saved["provisional"]))
    except OSError:
        return None
    except ValueError, KeyError, TypeError:
        log.warning("ignoring the damaged record of this node's address", path=str(state_dir / FILE))
        return None


def save(state_dir: Path, choice: Choice) -> None:
    """Save a changed choice. A failure is only logged, because a node must start on a full disk."""
    try:
        if ip_address(choice.address).is_loopback:  # must not outlive the option that set it
            erase(state_dir)
        elif choice != load(state_dir):
            replace_file(state_dir / FILE, json.dumps(choice._asdict()).encode())
    except OSError as error:
        log.warning("failed to save this node's address", error=str(error))


def erase(state_dir: Path) -> None:
    (state_dir / FILE).unlink(missing_ok=True)
