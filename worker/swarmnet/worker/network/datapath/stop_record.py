"""Digests of the kernel state that a stopping worker leaves, by the name of its network or sandbox.

The next worker restores everything in any case. The digests let it tell another program's changes, which it
reports, from those that a new assignment or release brings.
"""

import json
import socket
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

from swarmnet.core.compat.version import CURRENT
from swarmnet.core.network.datapath.egress import EGRESS
from swarmnet.core.network.datapath.layout import Layout
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.firewall import tables, xtables
from swarmnet.worker.network.nat import dns_redirect, return_path
from swarmnet.worker.network.netlink import conntrack_settings
from swarmnet.worker.network.netlink.netlink import NETLINK_ROUTE, Netlink
from swarmnet.worker.network.overlay.namespaces import Namespaces
from swarmnet.worker.network.overlay.neighbours import limit_settings

_HOST_SYSCTLS: Final = (f"ipv4/conf/{EGRESS}/route_localnet", "netfilter/nf_conntrack_tcp_timeout_close_wait")
_SANDBOX_SYSCTLS: Final = ("ipv4/ip_forward", "ipv6/conf/all/forwarding")


def save(path: Path, digests: Mapping[str, str]) -> None:
    replace_file(path, json.dumps({str(CURRENT): digests}).encode(), durable=False)


def take_changed(path: Path, actual: Layout, namespaces: Namespaces) -> list[str]:
    """Delete the record, and return the names whose state differs from it. Raise OSError or ValueError."""
    saved = path.read_bytes()
    path.unlink()
    if (before := json.loads(saved).get(str(CURRENT))) is None:
        raise ValueError("the record is that of another release, whose state and settings differ")
    now = dict(read_digests(actual, namespaces))
    return [name for name, digest in before.items() if now.get(name) != digest]


def read_digests(actual: Layout, namespaces: Namespaces) -> Iterator[tuple[str, str]]:
    """Yield each name with its digest. Between two, the thread is in the host's namespace."""
    parts = defaultdict[str, list[object]](list, {"": [actual.egress, *_rules(tables.OWN)]})
    parts[""] += [*_sysctls(*_HOST_SYSCTLS), [each.found for each in limit_settings()]]
    owners = {links.port: name for name, links in actual.networks.items()}
    for objects in (actual.sas, actual.policies):
        for each in objects.values():
            parts[owners.get(each.port, "")].append(each)
    for name, links in actual.networks.items():
        parts[name] += [links, *actual.forwards[name].values(), *actual.filters.get(name, {}).items()]
    for name, interfaces in actual.sandboxes.items():
        parts[name] += [interfaces, namespaces.cached(name, dns_redirect.is_installed)]
    for name, found in parts.items():
        if name and not namespaces.is_adopted(name):  # a container may change its own namespace
            with namespaces.entered(name):
                found.extend(_read_namespace(is_sandbox=name in actual.sandboxes))
        yield name, sha256("".join(sorted(map(repr, found))).encode()).hexdigest()


def _read_namespace(*, is_sandbox: bool) -> list[object]:
    filters = (f"ipv4/conf/{link}/rp_filter" for _, link in socket.if_nameindex() if is_sandbox)
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        return [
            *_rules(b""),
            *return_path.read_installed(netlink),
            *_sysctls(*_SANDBOX_SYSCTLS, *filters),
            [each.found for each in conntrack_settings.timeout_settings()],
        ]


def _sysctls(*names: str) -> list[object]:
    return [(name, conntrack_settings.read_sysctl(name, 0)) for name in names]


def _rules(tag: bytes) -> list[object]:
    """Return this namespace's nftables objects of swarmnet, and its iptables-legacy rules that have `tag`."""
    rules: list[object] = [
        entry
        for family in (xtables.IPV4, xtables.IPV6)
        for table in family.used_tables()
        if tag or (family is xtables.IPV4 and table in ("nat", "mangle"))
        for entry in family.content(table)
        if tag in entry
    ]
    with suppress(OSError):  # the kernel has no nftables
        rules += tables.read_here().items()
    return rules
