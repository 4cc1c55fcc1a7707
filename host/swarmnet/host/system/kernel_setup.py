"""The administrator's settings that withhold kernel features, and remedies in the distribution's words."""

import re
from collections.abc import Collection, Iterator, Sequence
from glob import glob
from pathlib import Path
from typing import Final

from swarmnet.host.system import distribution

ROOT: Final = Path("/")
MODPROBE_PARENTS: Final = ("etc", "run", "usr/local/lib", "usr/lib", "lib")
"""In the order of precedence of modprobe.d(5)."""
_PI_COMMAND_LINES: Final = ("boot/firmware/cmdline.txt", "boot/cmdline.txt")
_MAX_QUOTED_CHARS: Final = 160
_ALIASES: Final = {"xfrm_type_2_50": "esp4", "xfrm_type_10_50": "esp6", "net_pf_16_proto_6": "xfrm_user"}
"""The names by which the kernel requests modules."""
_DEPENDENCIES: Final = ("xfrm_algo", "geniv", "udp_tunnel", "ip6_udp_tunnel")
"""Modules that load only as dependencies of others, which modprobe's blacklist does not prevent."""
_LOADS_MODULE: Final = re.compile(r"\binsmod\s|\bmodprobe\b[^;&|]*\s(--ignore-install|-[a-z]*i[a-z]*)\b")


def module_block(modules: Collection[str]) -> str:
    """Describe the setting that keeps one of the modules from loading, or return ""."""
    absent = [each for each in modules if not (ROOT / "sys/module" / each).exists()]
    for module, setting in _module_blocks(MODPROBE_PARENTS):
        if module in absent:
            return setting
    if absent and _read(ROOT / "proc/sys/kernel/modules_disabled").strip() == "1":
        return "/proc/sys/kernel/modules_disabled forbids loading modules"
    return ""


def blocks_at_next_boot(modules: Collection[str]) -> dict[str, str]:
    """Return those of the modules that are loaded but will not load again, each with the setting."""
    # A built-in module, which modprobe cannot block, may have a directory but has no initstate.
    loaded = [each for each in modules if _read(ROOT / "sys/module" / each / "initstate")]
    found: dict[str, str] = {}
    for module, setting in _module_blocks([each for each in MODPROBE_PARENTS if each != "run"]):
        if module in loaded:
            found.setdefault(module, setting)
    return found


def _module_blocks(parents: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each blocked module with a description of the setting."""
    for option, exempt in (("module_blacklist", ()), ("modprobe.blacklist", _DEPENDENCIES)):
        for module in (each for each in boot_values(option) if each not in exempt):
            yield module, f"the kernel command line (/proc/cmdline) has `{option}={module}`"
    folders = (ROOT / each / "modprobe.d" for each in reversed(parents))
    files = {name: folder / name for folder in folders for name in glob("*.conf", root_dir=folder)}
    for _, file in sorted(files.items()):
        for module, line in _blocking_lines(_read(file)):
            setting = f"/{file.relative_to(ROOT)} has {line}"  # a file's name need not be UTF-8
            yield module, "".join(each if each.isprintable() else "?" for each in setting)


def _blocking_lines(text: str) -> Iterator[tuple[str, str]]:
    """Yield the modules that a modprobe.d file blocks, each with its line and its paragraph's comment."""
    comment, follows_comment = "", False
    for words in map(str.split, text.replace("\\\n", "").splitlines()):
        line = " ".join(words)
        if line.startswith("#"):
            comment = f"{comment * follows_comment} {line.lstrip('# ')}".strip()[:_MAX_QUOTED_CHARS]
        elif not line:
            comment = ""
        elif module := _blocked_by(line.partition(" #")[0]):
            yield module, f"`{line[:_MAX_QUOTED_CHARS]}`" + f' ("{comment}")' * bool(comment)
        follows_comment = line.startswith("#")


def _blocked_by(directive: str) -> str:
    """Return the module that a modprobe.d directive keeps the kernel from loading, or ""."""
    match directive.replace("-", "_").split():
        case ["blacklist", name, *_] if name not in _DEPENDENCIES:
            return name
        case ["install", name, _, *_] if not _LOADS_MODULE.search(directive):
            return _ALIASES.get(name, name)
        case ["alias", name, target, *_] if _ALIASES.get(name, target) != target:
            return _ALIASES[name]
    return ""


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
        return file.read_text("utf-8-sig", errors="replace") if file.is_file() else ""
    except OSError:
        return ""
