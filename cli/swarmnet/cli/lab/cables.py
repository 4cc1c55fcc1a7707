"""Disconnection of lab hosts from the underlay. A disconnected host drops all packets silently."""

from __future__ import annotations

import subprocess

from swarmnet.cli.lab import layouts
from swarmnet.cli.lab.instance import Lab
from swarmnet.core.errors import FailedPrecondition


def disconnect(lab: Lab, host: str) -> None:
    for port in layouts.ports(lab.layout, lab.host(host).name).values():
        _switch(lab, port, "nomaster")


def connect(lab: Lab, host: str) -> None:
    for bridge, port in layouts.ports(lab.layout, lab.host(host).name).items():
        _switch(lab, port, "master", bridge)


def _switch(lab: Lab, port: str, *settings: str) -> None:
    """Run `ip link set` on a host's bridge port, in the lab's root network namespace."""
    first = "" if lab.is_inside() else (lab.folder / "root.pid").read_text().strip()
    there = ["nsenter", f"--net=/proc/{first}/ns/net"] if first else []
    if subprocess.run([*there, "ip", "link", "set", "dev", port, *settings], check=False).returncode:
        raise FailedPrecondition(
            f"cannot change the lab's bridge port {port}",
            hint="Run this in the lab's own shell, outside `swarmnet lab exec`.",
        )
