"""Disconnection of lab hosts from the underlay. A disconnected host drops all packets silently."""

from __future__ import annotations

import subprocess

from swarmnet.cli.lab.hosts import UNDERLAY
from swarmnet.cli.lab.instance import Lab


def disconnect(lab: Lab, host: str) -> None:
    _switch(lab, host, "nomaster")


def connect(lab: Lab, host: str) -> None:
    _switch(lab, host, "master", UNDERLAY)


def _switch(lab: Lab, host: str, *port: str) -> None:
    """Run `ip link set` on a host's bridge port, in the lab's root network namespace."""
    first = "" if lab.is_inside() else (lab.folder / "root.pid").read_text().strip()
    there = ["nsenter", f"--net=/proc/{first}/ns/net"] if first else []
    subprocess.run([*there, "ip", "link", "set", lab.host(host).name, *port], check=True)
