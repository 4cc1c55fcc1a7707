"""Who on this host has a port that a service is to be published at: a process, or one that the firewall leads
there."""

from __future__ import annotations

import errno
import shlex
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

_KINDS: Final = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
_SERVING: Final = {"tcp": "0A", "udp": "07"}
"""The states of sockets that wait for anybody, as /proc/net has them: proc(5)."""
_LEADS_NOWHERE: Final = ("ACCEPT", "RETURN", "MARK", "CONNMARK", "LOG", "NFLOG")
_NOT_FROM_OUTSIDE: Final = ("INPUT", "OUTPUT", "POSTROUTING")


def is_taken(protocol: str, number: int, version: int = 4) -> bool:
    """Whether somebody waits there for packets of that IP version, in the calling thread's network namespace.

    The port is tried, as only the kernel knows whether a socket of IPv6 takes those of IPv4, too; then it is
    looked up, as a client's socket is in the way of a server's, but not of a published port.
    """
    with socket.socket(socket.AF_INET if version == 4 else socket.AF_INET6, _KINDS[protocol]) as trial:
        if version == 6:
            trial.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        if protocol == "tcp":
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            trial.bind(("", number))
        except OSError as error:
            return error.errno == errno.EADDRINUSE and _is_served(protocol, number)
    return False


def _is_served(protocol: str, number: int) -> bool:
    ending = f":{number:04X}"
    for name in (protocol, f"{protocol}6"):
        if (table := Path("/proc/thread-self/net", name)).exists():
            rows = (line.split() for line in table.read_text().splitlines()[1:])
            if any(row[1].endswith(ending) and row[3] == _SERVING[protocol] for row in rows):
                return True
    return False


def forwarded_ports(rules: Iterable[str]) -> Iterator[tuple[str, range]]:
    """The ports of this host that rules lead elsewhere, by protocol. `rules` are of iptables' table nat, as
    it lists them: Kubernetes has such for ports of nodes and of pods. Those for one address do not count.

    >>> list(led_ports(["KUBE-NODEPORTS -p tcp -m tcp --dport 30080 -j KUBE-EXT-WEB"]))
    [('tcp', range(30080, 30081))]
    """
    for rule in rules:
        try:
            chain, *words = shlex.split(rule)
        except ValueError:  # a comment of several lines, of which this is the first
            continue
        given = {word: words[at : at + 2][-1] for at, word in enumerate(words) if word.startswith("-")}
        if chain in _NOT_FROM_OUTSIDE or "-d" in given or given.get("-j", "RETURN") in _LEADS_NOWHERE:
            continue
        for part in filter(None, (given.get("--dport") or given.get("--dports", "")).split(",")):
            first, _, last = part.partition(":")
            yield given.get("-p", ""), range(int(first), int(last or first) + 1)
