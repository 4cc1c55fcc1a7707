"""Virtual addresses by the kernel's older address translation: whole tables, each put in as one piece.

For kernels whose nftables has no translation. Layouts and numbers are of linux/netfilter/x_tables.h and
linux/netfilter_ipv4/ip_tables.h; the command would take as long for one namespace as this does for hundreds.
It knows IPv4 only: IPv6 virtual addresses and the mesh's ports on IPv6 lead nowhere with it.
"""

from __future__ import annotations

import ctypes
import socket
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from swarmnet.core.network.datapath.balancing import Balancer
from swarmnet.core.network.firewall.balancer import balancer_rules
from swarmnet.core.network.firewall.model import (
    PROTOCOL_NUMBERS,
    Action,
    Dnat,
    Rule,
    Unsupported,
    require_supported,
)
from swarmnet.worker.network.firewall.firewall_state import IPV4_TABLES, ask, used_tables
from swarmnet.worker.network.netlink.netlink import Netlink

_REPLACE, _INFO, _ENTRIES = 64, 64, 65
_NAT_TABLE, RAW_TABLE = b"nat", b"raw"
_HOOKS: Final = {_NAT_TABLE: (0, 1, 3, 4), RAW_TABLE: (0, 3)}
_HOOK_NUMBERS: Final = {"prerouting": 0, "input": 1, "output": 3, "postrouting": 4}
_DROP, _ACCEPT, _RETURN = -1, -2, -5

_IP: Final = struct.Struct("=4s4s4s4s16s16x16s16xHBB")
_ENTRY: Final = struct.Struct("=84sIHHIQQ")
_EXTENSION: Final = struct.Struct("=H29sB")
_GET_INFO: Final = struct.Struct("=32sI5I5III")
_PUT: Final = struct.Struct("=32sIII5I5IIQ")
_COUNTER_BYTES: Final = 16
_NAT: Final = struct.Struct("=II4s4s2s2s4x")
_BY_ADDRESS, _BY_PORT = 1, 2
_STATISTIC: Final = struct.Struct("=HHI16x")
_CERTAIN: Final = 1 << 31
_PORTS: Final = struct.Struct("=HHHH8x")
"""The first and the last port of the source, then of the destination."""
_TO_LOCAL: Final = struct.pack("=HHI", 0, 1 << 2, 0)
"""The match addrtype, revision 1: the destination is of the type RTN_LOCAL."""
_NAME_BYTES: Final = 30
_MATCHES: Final = {"in_link": str, "destination": str, "to_local": bool, "protocol": str, "port": int}
"""The matches that `encode` supports, with the type of value that each may have."""


class Iptables:
    name = "iptables"

    def put(self, balancer: Balancer, mark: str, *, first: bool = False) -> None:
        rules = (each for each in balancer_rules(balancer).rules_for("iptables") if each.ip_version() != 6)
        replace(_NAT_TABLE, encode(rules), mark)

    def names(self) -> list[str]:
        """The names of the chains."""
        if _NAT_TABLE.decode() not in used_tables(IPV4_TABLES):
            return []  # once there is one, the kernel tracks connections
        with _socket() as raw:
            _, size = _size(raw, _NAT_TABLE)
            question = struct.pack("=32sI4x", _NAT_TABLE, size) + bytes(size)
            answer = ask(raw, socket.IPPROTO_IP, _ENTRIES, question)
        return list(_chains(answer[40:]))

    def begun(self, netlink: Netlink) -> int | None:
        return None


def _socket() -> socket.socket:
    return socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_CLOEXEC, socket.IPPROTO_RAW)


def _size(raw: socket.socket, name: bytes) -> tuple[int, int]:
    """Entries of the table that is there, and its bytes."""
    info = _GET_INFO.unpack(ask(raw, socket.IPPROTO_IP, _INFO, _GET_INFO.pack(name, *[0] * 13)))
    return info[-2], info[-1]


def replace(name: bytes, rules: Mapping[int, Sequence[bytes]], chain: str = "") -> None:
    """Have these rules in the table and no others, at one stroke. `rules` by hook; `chain` is one without."""
    with _socket() as raw:
        count, _ = _size(raw, name)
        counters = ctypes.create_string_buffer(count * _COUNTER_BYTES)  # the old rules', which nobody wants
        content = table(name, rules, chain, count, ctypes.addressof(counters))
        raw.setsockopt(socket.IPPROTO_IP, _REPLACE, content)


def table(
    name: bytes, rules: Mapping[int, Sequence[bytes]], chain: str, old_count: int, counters: int
) -> bytes:
    """What IPT_SO_SET_REPLACE takes. `counters` is the address of room for those of `old_count` entries."""
    entries: list[bytes] = []
    first, last = [0] * 5, [0] * 5
    for hook in _HOOKS[name]:
        first[hook] = sum(map(len, entries))
        entries += rules.get(hook, ())
        last[hook] = sum(map(len, entries))
        entries.append(_entry(_verdict(_ACCEPT)))
    if chain:
        entries += [_entry(_chain(chain)), _entry(_verdict(_RETURN))]
    entries.append(_entry(_chain("ERROR")))
    content = b"".join(entries)
    hooks = sum(1 << hook for hook in _HOOKS[name])
    return _PUT.pack(name, hooks, len(entries), len(content), *first, *last, old_count, counters) + content


def encode(rules: Iterable[Rule]) -> dict[int, list[bytes]]:
    """Return IPv4 NAT rules as ipt_entry structures, by hook. Raise Unsupported for any other rule."""
    entries: dict[int, list[bytes]] = {}
    for rule in rules:
        matches = require_supported(rule, _MATCHES)
        plain = all(isinstance(value, _MATCHES[name]) for name, value in matches.items())
        if not plain or rule.chain.table != "nat" or rule.ip_version() == 6:
            raise Unsupported(f"cannot encode {rule}")
        encoded = (_entry(target, sample, **matches) for sample, target in _targets(rule.action))
        entries.setdefault(_HOOK_NUMBERS[rule.chain.hook], []).extend(encoded)
    return entries


def _targets(action: Action) -> Iterator[tuple[bytes, bytes]]:
    """Yield the iptables targets of an action, each after the match that selects its share of packets."""
    match action:
        case Dnat(addresses, port):
            for left, address in zip(range(len(addresses), 0, -1), addresses, strict=True):
                sample = _extension("statistic", _STATISTIC.pack(0, 0, _CERTAIN // left)) if left > 1 else b""
                yield sample, _translation(address, port)
        case "masquerade":
            yield b"", _extension("MASQUERADE", _NAT.pack(1, 0, bytes(4), bytes(4), bytes(2), bytes(2)))
        case "accept" | "drop":
            yield b"", _verdict(_ACCEPT if action == "accept" else _DROP)
        case _:
            raise Unsupported(f"cannot encode the action {action!r}")


def _entry(
    target: bytes,
    sample: bytes = b"",
    *,
    in_link: str = "",
    destination: str = "",
    to_local: bool = False,
    protocol: str = "",
    port: int = 0,
) -> bytes:
    to = socket.inet_aton(destination) if destination else bytes(4)
    mask = b"\xff" * 4 if destination else bytes(4)
    link_mask = b"\xff" * (len(in_link) + 1) if in_link else b""
    number = PROTOCOL_NUMBERS[protocol] if protocol else 0
    address = _IP.pack(bytes(4), to, bytes(4), mask, in_link.encode(), link_mask, number, 0, 0)
    matches = _extension("addrtype", _TO_LOCAL, 1) if to_local else b""
    matches += (_extension(protocol, _PORTS.pack(0, 0xFFFF, port, port)) if port else b"") + sample
    target_at = _ENTRY.size + len(matches)
    return _ENTRY.pack(address, 0, target_at, target_at + len(target), 0, 0, 0) + matches + target


def _extension(name: str, data: bytes = b"", revision: int = 0) -> bytes:
    """A match or a target; its data are a multiple of 8 bytes."""
    return _EXTENSION.pack(_EXTENSION.size + len(data), name.encode(), revision) + data


def _verdict(verdict: int) -> bytes:
    return _extension("", struct.pack("=i4x", verdict))


def _chain(name: str) -> bytes:
    """The head of a chain; the one that is called ERROR ends the table."""
    return _extension("ERROR", struct.pack(f"={_NAME_BYTES}s2x", name.encode()))


def _translation(address: str, port: int = 0) -> bytes:
    to, at = socket.inet_aton(address), struct.pack("!H", port)
    flags = _BY_ADDRESS | (_BY_PORT if port else 0)
    return _extension("DNAT", _NAT.pack(1, flags, to, to, at, at))


def _chains(entries: bytes) -> Iterator[str]:
    at = 0
    while at < len(entries):
        _, _, target_at, size, *_ = _ENTRY.unpack_from(entries, at)
        _, name, _ = _EXTENSION.unpack_from(entries, at + target_at)
        if name.rstrip(b"\0") == b"ERROR":
            text = entries[at + target_at + _EXTENSION.size :][:_NAME_BYTES]
            yield text.partition(b"\0")[0].decode(errors="replace")
        at += size
