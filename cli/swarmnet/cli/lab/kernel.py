"""Selection of the kernel for a lab: the running one, or user-mode-linux."""

from __future__ import annotations

import os
import shutil
import subprocess
from typing import Final, Literal

from swarmnet.cli.doctor import programs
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


def choose(kernel: Kernel) -> Literal["host", "uml"]:
    """Resolve the --kernel option. `auto` is the running kernel if it has ESP, or else user-mode-linux."""
    require_root()
    programs.require()
    if kernel == "host" or (kernel == "auto" and has_esp()):
        return "host"
    if shutil.which(UML) is None:
        raise NotSupportedHere(
            f"this kernel has no ESP and {UML} is not installed",
            hint="apt-get install user-mode-linux kmod, or use --kernel host with plain networks",
        )
    return "uml"


def require_root() -> None:
    if os.geteuid() != 0:
        raise NotSupportedHere(
            "a lab needs root to create network namespaces", hint="Run the command with sudo."
        )
