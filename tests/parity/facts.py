"""The parser of probe.sh's output. It keeps what an application can depend on, so no inode numbers."""

from collections.abc import Iterable, Iterator
from typing import Final

from tests.parity.images import BUILT_AT

Facts = dict[str, str]
_STATUS: Final = ("Umask", "Uid", "Gid", "Cap", "NoNewPrivs", "Seccomp:", "SigBlk", "SigIgn")
_MOUNT_FLAGS: Final = ("ro", "nosuid", "nodev", "noexec")
_CONTROLLERS: Final = ("cpu", "memory", "pids")
_NAME_WIDTH: Final = 26
"""The width of the first column of /proc/PID/limits."""


def parse(lines: Iterable[str]) -> Facts:
    facts: Facts = {}
    mounts = []
    for line in lines:
        kind, tab, value = line.partition("\t")
        if kind == "mount":
            mounts.append(value.split())
        elif tab:
            facts.update(_PARSERS[kind](value) if kind in _PARSERS else [(kind, value.strip())])
    covered = {(parent, target) for _, parent, _, _, target, *_ in mounts}
    for fields in mounts:
        if (fields[0], fields[4]) not in covered:
            facts.update(_mount(fields))
    return facts


def _status(line: str) -> Iterator[tuple[str, str]]:
    name, *values = line.split()
    if name == "Groups:":
        yield "credentials Groups", " ".join(sorted(set(values)))
    elif name.startswith(_STATUS):
        yield f"credentials {name[:-1]}", " ".join(values)


def _rlimit(line: str) -> Iterator[tuple[str, str]]:
    yield f"rlimit {line[:_NAME_WIDTH].strip()}", " ".join(line[_NAME_WIDTH:].split()[:2])


def _variable(line: str) -> Iterator[tuple[str, str]]:
    name, _, value = line.partition("=")
    if name != "SHLVL":  # the probe's own shell sets it
        yield f"variable {name}", value


def _mount(fields: list[str]) -> Iterator[tuple[str, str]]:
    target, flags = fields[4], fields[5].split(",")
    kind, options = fields[fields.index("-") + 1], fields[-1]
    sizes = (each for each in options.split(",") if each.startswith("size="))
    yield f"mount {target}", kind
    yield f"mount {target} size", next(sizes, "")
    for flag in _MOUNT_FLAGS:
        yield f"mount {target} {flag}", "yes" if flag in flags else ""


def _file(line: str) -> Iterator[tuple[str, str]]:
    path, kind, mode, owner, size, links, device, changed_at, name = line.split("|")
    yield f"file {path}", kind.replace("empty ", "")
    yield f"file {path} mode", mode
    yield f"file {path} owner", owner
    if kind.startswith("regular"):
        yield f"file {path} size", size
        yield f"file {path} links", links
        yield f"file {path} time", "built" if int(changed_at) == BUILT_AT else "other"
    elif kind == "symbolic link":
        yield f"file {path} target", name.rpartition(" -> ")[2]
    elif kind.endswith("special file"):
        yield f"file {path} device", device


def _controllers(line: str) -> Iterator[tuple[str, str]]:
    yield "cgroup controllers", " ".join(each for each in _CONTROLLERS if each in line.split())


_PARSERS: Final = {
    "status": _status,
    "rlimit": _rlimit,
    "variable": _variable,
    "file": _file,
    "cgroup cgroup.controllers": _controllers,
}
