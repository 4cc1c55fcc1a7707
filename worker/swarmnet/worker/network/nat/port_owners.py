"""Detection of host ports that a process or another program's NAT rule already uses."""

import errno
import shlex
import socket
import struct
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Final

from swarmnet.core.network.datapath.ports import is_published_on
from swarmnet.core.network.firewall.model import version_of

_KINDS: Final = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
_SERVING: Final = {"tcp": "0A", "udp": "07"}
"""The states of listening TCP and unconnected UDP sockets in /proc/net (proc(5))."""
_NON_FORWARDING_TARGETS: Final = ("ACCEPT", "RETURN", "MARK", "CONNMARK", "LOG", "NFLOG")
_NOT_FROM_OUTSIDE: Final = ("INPUT", "OUTPUT", "POSTROUTING")


def is_taken(protocol: str, number: int, version: int = 4, host_ip: str = "") -> bool:
    """Report whether a server listens on a port for that IP version, in the calling thread's namespace.

    A trial bind also detects dual-stack IPv6 sockets. A lookup then rules out client sockets, which block a
    bind but not DNAT, and servers on addresses that `host_ip` does not select.
    """
    if host_ip and version_of(host_ip) != version:
        return False
    with socket.socket(socket.AF_INET if version == 4 else socket.AF_INET6, _KINDS[protocol]) as trial:
        if version == 6:
            trial.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if protocol == "tcp":
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            trial.bind(("", number))
        except OSError as error:
            return error.errno == errno.EADDRINUSE and _is_served(protocol, number, host_ip)
    return False


def _is_served(protocol: str, number: int, host_ip: str) -> bool:
    ending = f":{number:04X}"
    for name in (protocol, f"{protocol}6"):
        if (table := Path("/proc/thread-self/net", name)).exists():
            rows = (line.split() for line in table.read_text().splitlines()[1:])
            servers = (_address(r[1]) for r in rows if r[1].endswith(ending) and r[3] == _SERVING[protocol])
            if any(each.is_unspecified or is_published_on(host_ip, str(each)) for each in servers):
                return True
    return False


def _address(listed: str) -> IPv4Address | IPv6Address:
    """Parse the address of an ADDRESS:PORT in /proc/net, which lists 32-bit words in host byte order."""
    words = struct.iter_unpack("!I", bytes.fromhex(listed.partition(":")[0]))
    address = ip_address(b"".join(struct.pack("=I", *each) for each in words))
    return (isinstance(address, IPv6Address) and address.ipv4_mapped) or address


def forwarded_ports(rules: Iterable[str]) -> Iterator[tuple[str, range]]:
    """Yield the protocol and range of each host port that the given iptables nat rules forward.

    Kubernetes has such rules for node ports and host ports. Rules for a single destination address are
    ignored.

    >>> list(forwarded_ports(["KUBE-NODEPORTS -p tcp -m tcp --dport 30080 -j KUBE-EXT-WEB"]))
    [('tcp', range(30080, 30081))]
    """
    for rule in rules:
        try:
            chain, *words = shlex.split(rule)
        except ValueError:  # the first line of a rule with a multi-line comment
            continue
        options = {word: words[at : at + 2][-1] for at, word in enumerate(words) if word.startswith("-")}
        if (
            chain in _NOT_FROM_OUTSIDE
            or "-d" in options
            or options.get("-j", "RETURN") in _NON_FORWARDING_TARGETS
        ):
            continue
        for part in filter(None, (options.get("--dport") or options.get("--dports", "")).split(",")):
            first, _, last = part.partition(":")
            yield options.get("-p", ""), range(int(first), int(last or first) + 1)
