"""Selection of the kernel for a lab: the running one, user-mode-linux, or a stock kernel in qemu."""

import os
import subprocess
from collections.abc import Callable
from typing import Final, Literal, cast, get_args

from swarmnet.cli.doctor import programs
from swarmnet.cli.lab import guest, qemu, uml
from swarmnet.cli.lab.instance import SYSTEM_PATH
from swarmnet.core.errors import InvalidArgument, NotSupportedHere

Chosen = Literal["host", "uml", "qemu"]
Kernel = Literal["auto", Chosen]

BOOT: Final = {"uml": uml.run, "qemu": qemu.run}
"""Functions that run a command under a new kernel, and return its exit status."""
_NAMES: Final = {"uml": "user-mode-linux", "qemu": "qemu"}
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


def host_obstacle() -> str:
    """Return why the running kernel cannot run a lab with encrypted networks, or "" if it can."""
    return missing_privilege() or ("" if has_esp() else "this kernel has no ESP")


def find_system_programs() -> None:
    """Add the system directories to PATH, where a user other than root lacks them, and check the programs."""
    os.environ["PATH"] = ":".join(dict.fromkeys([*os.get_exec_path(), *SYSTEM_PATH]))
    programs.require()


def requested(kernel: Kernel = "auto") -> Kernel:
    """Return `kernel`, or in place of `auto` the environment's choice."""
    name = kernel if kernel != "auto" else os.environ.get(guest.KERNEL_VARIABLE) or "auto"
    if name not in get_args(Kernel):
        raise InvalidArgument(
            f"invalid {guest.KERNEL_VARIABLE}: {name!r}", hint=f"Use one of {', '.join(get_args(Kernel))}."
        )
    return cast("Kernel", name)


def resolve(kernel: Kernel) -> tuple[Chosen, str]:
    """Return the kernel to use, and why it is not the host's."""
    if kernel != "auto":
        return kernel, f"--kernel is {kernel}"
    if not (reason := host_obstacle()):
        return "host", ""
    return "qemu" if uml.missing() or uml.obstacle() else "uml", reason


def choose(kernel: Kernel, report: Callable[[str], None] = lambda _: None) -> Chosen:
    """Resolve the --kernel option, check that the kernel can run, and `report` why `auto` boots one."""
    find_system_programs()
    kernel = requested(kernel)
    chosen, reason = resolve(kernel)
    if chosen == "host":
        if kernel == "host" and (obstacle := missing_privilege()):
            raise NotSupportedHere(
                f"cannot run a lab on this kernel: {obstacle}",
                hint="Use --kernel uml or --kernel qemu, which need no privileges.",
            )
        return chosen
    if chosen == "qemu" and not qemu.is_supported():
        raise NotSupportedHere(
            f"{reason}, and labs use qemu only on amd64 and arm64", hint="Run as root on a kernel with ESP."
        )
    if lacking := uml.missing() if chosen == "uml" else qemu.missing():
        hint = programs.install_command(lacking)
        if kernel == "auto":
            hint = f"Run `{hint}`. Root can also use --kernel host, where encryption needs ESP."
        elif uml.UML in lacking:
            hint += " (only Debian on amd64 has user-mode-linux; elsewhere use --kernel qemu)"
        raise NotSupportedHere(
            f"{reason}, and {_NAMES[chosen]} needs programs that are not installed: {', '.join(lacking)}",
            hint=hint,
        )
    if kernel == "uml" and (obstacle := uml.obstacle()):
        raise NotSupportedHere(obstacle, hint="Use --kernel qemu.")
    if kernel == "auto":
        report(f"booting {_NAMES[chosen]}, because {reason}")
    return chosen
