"""Baseline VXLAN tunnels between two hosts with one task each, configured manually with `ip`.

    bridged     the usual setup for several tasks per host: a bridge, a VXLAN device, a veth per task
    direct      the VXLAN device is the task's interface, so the host can have no other task

Encryption uses swarmnet's cipher, key length, replay window, extended sequence numbers, port selectors and
MTU. There are no checksums other than ESP's, no rules against plaintext, and no anti-spoofing.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from tests.kernel.hosts import Host, Lab

from swarmnet.core.limits import ESP_ICV_BITS, ESP_REPLAY_WINDOW_PACKETS, PLAIN_VXLAN_PORT
from swarmnet.core.network.datapath.layout import endpoint_mtu

Shape = Literal["bridged", "direct"]
_PORT: Final = 20001
_SPIS: Final = (0x1001, 0x1002)


@dataclass(frozen=True, slots=True)
class End:
    """A task at one end of a tunnel: its network namespace in the lab, and its address."""

    namespace: str
    ip: str


def ip_batch(lines: list[str], namespace: Path | None = None) -> None:
    """Run `ip` commands in one process, optionally inside a network namespace."""
    enter = [f"--net={namespace}"] if namespace else []
    text = "\n".join(lines) + "\n"
    subprocess.run(["nsenter", *enter, "ip", "-batch", "-"], input=text.encode(), check=True)


def state_line(source: str, destination: str, spi: int, key: bytes, reqid: int, selector: str = "") -> str:
    """Return the `ip` command that adds an SA with swarmnet's parameters."""
    return (
        f"xfrm state add src {source} dst {destination} proto esp spi {spi:#x} reqid {reqid} mode transport "
        f"replay-window {ESP_REPLAY_WINDOW_PACKETS} flag esn "
        f"aead rfc4106(gcm(aes)) 0x{key.hex()} {ESP_ICV_BITS} {selector}"
    )


def make_tunnel(lab: Lab, hosts: tuple[Host, Host], shape: Shape, *, encrypted: bool) -> tuple[End, End]:
    """Create a tunnel between two lab hosts that have no data path, and return its ends."""
    ends = (End(f"{hosts[0].name}-task", "10.9.0.1"), End(f"{hosts[1].name}-task", "10.9.0.2"))
    for index, end in enumerate(ends):
        lab.namespaces.create(end.namespace)
        task = lab.namespaces.path(end.namespace)
        own, other = hosts[index], hosts[1 - index]
        lines = [*_vxlan(own, other, encrypted=encrypted)]
        if encrypted:
            lines = [*_xfrm(own, other, index), *lines]
        name = "vx0" if shape == "direct" else "eth0"
        if shape == "direct":
            lines.append(f"link set vx0 netns {task}")
        else:
            lines += _bridge(task, encrypted=encrypted)
        ip_batch(lines, lab.namespaces.path(own.name))
        ip_batch([f"addr add {end.ip}/24 dev {name}", f"link set {name} up"], task)
    return ends


def _mtu(*, encrypted: bool) -> int:
    return endpoint_mtu(1500, encrypted=encrypted)


def _vxlan(own: Host, other: Host, *, encrypted: bool) -> Iterator[str]:
    port = _PORT if encrypted else PLAIN_VXLAN_PORT
    yield (
        f"link add vx0 mtu {_mtu(encrypted=encrypted)} type vxlan id 77 local {own.address} "
        f"remote {other.address} dstport {port} nolearning {'no' * encrypted}udpcsum"
    )


def _xfrm(own: Host, other: Host, index: int) -> Iterator[str]:
    for source, destination, number in ((own, other, index), (other, own, 1 - index)):
        key = bytes([number + 1]) * 36
        yield state_line(source.address, destination.address, _SPIS[number], key, 1)
        ends = f"src {source.address} dst {destination.address}"
        direction = "out" if source is own else "in"
        yield (
            f"xfrm policy add {ends} proto udp dport {_PORT} dir {direction} "
            f"tmpl {ends} proto esp reqid 1 mode transport"
        )


def _bridge(task: Path, *, encrypted: bool) -> list[str]:
    mtu = _mtu(encrypted=encrypted)
    return [
        f"link add br0 mtu {mtu} type bridge mcast_snooping 0",
        "link set vx0 master br0 up",
        f"link add p0 mtu {mtu} type veth peer name eth0 mtu {mtu} netns {task}",
        "link set p0 master br0 up",
        "link set br0 up",
    ]
