"""Invariants of the interfaces in tasks, and of what remains on the hosts at the end."""

import json
import re
import subprocess
from collections.abc import Iterator
from typing import Final

from tests.explore.driver.prober import inside
from tests.explore.driver.swarm import Swarm
from tests.explore.invariants.evidence import Evidence
from tests.explore.model.access import within
from tests.explore.model.history import mtu_range
from tests.explore.model.state import Endpoint

from swarmnet.api.v1 import control_pb2 as control

_KERNEL_STATE: Final = """
    exec 2>/dev/null; set +e
    ip -o link; ip route show table all; ip rule; ip neigh show nud permanent; ip -o xfrm policy
    ip -o xfrm state | cut -c-70; nft -s list ruleset; iptables-legacy-save; ip6tables-legacy-save
    grep -o ' /run/swarmnet/[^ ]*' /proc/self/mounts; true
"""
_LEFTOVER: Final = re.compile(
    r"/run/swarmnet/(netns|containers)/|proto esp(?! accept)|\b808\d\b|\b10\.(0|5\d)\.\d+\.\d|fd00:5\d"
    r"|^\d+: (?!lo:|eth0@|sn-egress:|docker0:|docker_gwbridge:|\w+@NONE)"
)
"""A namespace, an SA or IPsec policy, a published port, an overlay's address, or an interface.

The isolation table belongs to the egress bridge and stays, with its early exit for ESP.
"""
_LINK_LOCAL: Final = re.compile(r"fe80::[0-9a-f:]+")
"""A random address, in which a group such as 8089 is no port."""
_EXPIRING: Final = re.compile(r"ct count over|limit rate .* timeout")
"""A quota's counters, which packets create and the kernel removes."""
_CLEAN_UP_S: Final = 20
_TUNNELS: Final = """
    for each in /run/swarmnet/netns/sn-*; do nsenter --net=$each ip -d -j link show type vxlan || true; done
"""
_BINDING_S, _REBINDING_S = 25, 70
"""The waits for a first probe, and after a router has used another address (docs/network-reference.md)."""


def interfaces_match_networks(evidence: Evidence) -> Iterator[str]:
    """Each endpoint has its addresses, from the network's range, and the network's MTU."""
    endpoints = evidence.round.after.endpoints
    yield from evidence.lasting(lambda: [text for each in endpoints for text in _flaws(evidence, each)], 10)


def _flaws(evidence: Evidence, endpoint: Endpoint) -> Iterator[str]:
    with inside(endpoint.namespace):
        links = json.loads(subprocess.run(["ip", "-j", "address"], capture_output=True, check=True).stdout)
    mtus = {each["local"]: link["mtu"] for link in links for each in link["addr_info"] if each}
    container = evidence.round.model.containers.get(endpoint.name)
    for name, addresses in endpoint.addresses.items():
        network = evidence.round.model.networks[name]
        allowed = mtu_range(evidence.steps, network, endpoint.host)
        for address in addresses:
            in_range = any(within(address, each) for each in network.ranges or ["10.0.0.0/8"])
            if container and (fixed := container.fixed.get(name)):
                yield from [f"{endpoint} has {address} instead of {fixed}"] * (address != fixed)
            elif not (in_range or address in evidence.round.model.holders()) or address in network.reserved:
                yield f"{endpoint} has {address}, which {name} must not assign"
            if address not in mtus:
                yield f"{endpoint} lacks its address {address} on {name}"
            elif mtus[address] not in allowed:
                yield f"{endpoint} has MTU {mtus[address]} on {name}, not {allowed[0]} to {allowed[-1]}"
    for address in endpoint.ingress_addresses:
        allowed = mtu_range(evidence.steps, evidence.round.model.ingress, endpoint.host)
        if mtus.get(address) not in allowed:
            yield f"{endpoint} has MTU {mtus.get(address)} on ingress, not {allowed[0]} to {allowed[-1]}"


def addresses_are_bound_to_their_nodes(evidence: Evidence) -> Iterator[str]:
    """Every tunnel accepts an address only from its node.

    A VXLAN device checks that while it learns. With a router, only a policy requires it.
    """
    swarm = evidence.swarm
    networks = swarm.api.ListNetworks(control.ListRequest()).networks if swarm.model.setup.router else ()
    policed = {name for name, each in swarm.model.networks.items() if each.policy != "off"}
    optional = {each.vni for each in networks if not each.encrypted and each.name not in policed}

    def mismatches() -> Iterator[str]:
        for host in swarm.model.setup.workers:
            links = (e for line in swarm.shell(host, _TUNNELS).splitlines() for e in json.loads(line) if e)
            for vxlan in (each["linkinfo"]["info_data"] for each in links):
                if vxlan["id"] in optional:
                    continue
                evidence.counts["tunnels checked for their binding"] += 1
                if not vxlan["learning"]:
                    yield f"VNI {vxlan['id']} is unbound on {host}"

    limit_s = _REBINDING_S if swarm.model.setup.router else _BINDING_S
    yield from evidence.lasting(lambda: list(mismatches()), limit_s)


def hosts_keep_their_timeouts(evidence: Evidence) -> Iterator[str]:
    """Other programs' half-closed connections expire as before, if the kernel has timeout policies."""
    setup = evidence.swarm.model.setup
    for host in () if setup.emulated else setup.workers:
        found = evidence.swarm.shell(host, "cat /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait")
        if int(found) != 60:
            yield f"{host} tracks all half-closed connections for {int(found)} s"


def dump(swarm: Swarm, host: str) -> str:
    return swarm.shell(host, _KERNEL_STATE)


def nothing_is_left(evidence: Evidence) -> Iterator[str]:
    """After the removal of all services, containers and networks, the hosts' kernels have none of them."""
    swarm = evidence.swarm

    def leftovers() -> list[str]:
        lines = ((e, line) for e in swarm.model.setup.workers for line in dump(swarm, e).splitlines())
        found = ((host, line) for host, line in lines if _LEFTOVER.search(_LINK_LOCAL.sub("", line)))
        return [f"{host}: {line.strip()[:200]}" for host, line in found if not _EXPIRING.search(line)]

    yield from evidence.lasting(leftovers, _CLEAN_UP_S)
