"""The administrator's settings that withhold kernel features, and remedies in the distribution's words."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

from swarmnet.host.system import distribution

ROOT: Final = Path("/")
_MODPROBE_PARENTS: Final = ("etc", "run", "usr/local/lib", "usr/lib", "lib")
"""In the order of precedence of modprobe.d(5)."""
_PI_COMMAND_LINES: Final = ("boot/firmware/cmdline.txt", "boot/cmdline.txt")
_MAX_QUOTED_CHARS: Final = 160


def module_block(modules: Collection[str]) -> str:
    """Describe the setting that keeps one of the modules from loading, or return ""."""
    absent = [each for each in modules if not (ROOT / "sys/module" / each).exists()]
    return next(_module_blocks(absent), "")


def _module_blocks(modules: Collection[str]) -> Iterator[str]:
    for option in ("module_blacklist", "modprobe.blacklist"):
        for module in (each for each in boot_values(option) if each in modules):
            yield f"the kernel command line (/proc/cmdline) has `{option}={module}`"
    folders = (ROOT / each / "modprobe.d" for each in reversed(_MODPROBE_PARENTS))
    files = {file.name: file for folder in folders for file in folder.glob("*.conf")}
    for _, file in sorted(files.items()):
        yield from (f"/{file.relative_to(ROOT)} has {each}" for each in _blocking_lines(_read(file), modules))
    if modules and _read(ROOT / "proc/sys/kernel/modules_disabled").strip() == "1":
        yield "/proc/sys/kernel/modules_disabled forbids loading modules"


def _blocking_lines(text: str, modules: Collection[str]) -> Iterator[str]:
    """Yield the lines of a modprobe.d file that block a module, each with its paragraph's comment."""
    comment, follows_comment = "", False
    for line in map(str.strip, text.replace("\\\n", " ").splitlines()):
        if line.startswith("#"):
            comment = f"{comment * follows_comment} {line.lstrip('# ')}".strip()
        follows_comment = line.startswith("#")
        match words := line.split():
            case []:
                comment = ""
            case ["blacklist" | "install", module, *command] if module.replace("-", "_") in modules:
                if {"--ignore-install", "-i"}.isdisjoint(command):  # such a command does load the module
                    why = f' ("{comment[:_MAX_QUOTED_CHARS]}")' if comment else ""
                    yield f"`{' '.join(words)[:_MAX_QUOTED_CHARS]}`{why}"


def boot_values(option: str) -> list[str]:
    """Return the comma-separated values of an option on the kernel command line."""
    pairs = (each.partition("=") for each in _read(ROOT / "proc/cmdline").replace("-", "_").split())
    return [each for name, _, values in pairs if name == option for each in values.split(",")]


def controller_remedy(controller: str) -> str:
    """Return how to enable a cgroup controller that the kernel command line disables, or else ""."""
    if controller not in boot_values("cgroup_disable") or controller in boot_values("cgroup_enable"):
        return ""
    for file in _PI_COMMAND_LINES:  # the firmware adds cgroup_disable, which only this kernel can override
        if (ROOT / file).exists():
            return f"Add `cgroup_enable={controller}` to /{file}, and reboot."
    argument = f"cgroup_disable={controller}"
    match distribution.current().manager:
        case "apt-get":
            return f"Remove `{argument}` from /etc/default/grub, run `update-grub`, and reboot."
        case "dnf":
            return f"Run `grubby --update-kernel=ALL --remove-args={argument}`, and reboot."
    return f"Remove `{argument}` from the kernel command line, and reboot."


def modules_remedy(modules: str) -> str:
    """Return how to get kernel modules, given by name with spaces between them."""
    if block := module_block(modules.split()):
        return f"A kernel module is blocked on purpose: {block}."
    system = distribution.current()
    load = f"Load the kernel modules with `modprobe -a {modules}`"
    if system.family in ("debian", "other"):
        return f"{load}, or run a kernel that has them."
    package = f"{'linux' if system.family == 'ubuntu' else 'kernel'}-modules-extra-$(uname -r)"
    return f"{load}. If one is missing, try `{system.manager} install {package}`."


def _read(file: Path) -> str:
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""
