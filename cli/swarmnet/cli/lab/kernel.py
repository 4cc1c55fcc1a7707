"""Selection of the kernel for a lab: the running one, or user-mode-linux."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from typing import Final, Literal

from swarmnet.cli.doctor import programs
from swarmnet.cli.lab.instance import SYSTEM_PATH
from swarmnet.core.errors import NotSupportedHere

Kernel = Literal["auto", "host", "uml"]

UML: Final = "linux.uml"
_PROBE: Final = (
    "unshare", "--net",
    "ip", "xfrm", "state", "add", "src", "192.0.2.1", "dst", "192.0.2.2", "proto", "esp", "spi", "0x1000",
    "mode", "transport", "aead", "rfc4106(gcm(aes))", "0x" + "00" * 36, "128",
)  # fmt: skip


def has_esp() -> bool:
    """Report whether this kernel supports AES-GCM ESP, by adding an SA in a temporary network namespace."""
    return subprocess.run(_PROBE, capture_output=True, check=False).returncode == 0


def missing_privilege() -> str:
    """Return why this process cannot create a lab's namespaces, or "" if it can."""
    if os.geteuid() != 0:
        return "only root can create network namespaces"
    for capability, action, command in (
        ("CAP_SYS_ADMIN", "create namespaces", "true"),
        ("CAP_NET_ADMIN", "configure networks", "ip link set lo up"),
    ):
        argv = ["unshare", "--net", "--pid", "--fork", "--mount-proc", *command.split()]
        if subprocess.run(argv, capture_output=True, check=False).returncode:
            return f"this process may not {action}, as in a container without {capability}"
    return ""


def choose(kernel: Kernel, report: Callable[[str], None] = lambda _: None) -> Literal["host", "uml"]:
    """Resolve the --kernel option, and `report` the reason if `auto` falls back to user-mode-linux.

    Also add the system directories to PATH, where a user other than root lacks them.
    """
    os.environ["PATH"] = ":".join(dict.fromkeys([*os.get_exec_path(), *SYSTEM_PATH]))
    programs.require()
    obstacle = "" if kernel == "uml" else missing_privilege()
    if kernel == "host" and obstacle:
        raise NotSupportedHere(
            f"cannot run a lab on this kernel: {obstacle}",
            hint="Use --kernel uml, which needs no privileges.",
        )
    if kernel == "host" or (kernel == "auto" and not obstacle and has_esp()):
        return "host"
    reason = "--kernel is uml" if kernel == "uml" else obstacle or "this kernel has no ESP"
    if lacking := programs.missing([UML, "modprobe", "iptables"]):
        raise NotSupportedHere(
            f"{reason}, and user-mode-linux needs programs that are not installed: {', '.join(lacking)}",
            hint=programs.install_command(lacking),
        )
    if kernel == "auto":
        report(f"booting user-mode-linux, because {reason}")
    return "uml"
