"""The intended differences between a process task and a container. The manual's table has a row for each."""

import re
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from tests.parity.facts import Facts
from tests.parity.services import Service

from swarmnet.api.v1 import types_pb2 as types

_MKNOD: Final = 1 << 27
_BITS: Final = {
    "CHOWN": 0,
    "DAC_OVERRIDE": 1,
    "FOWNER": 3,
    "KILL": 5,
    "SETGID": 6,
    "SETPCAP": 8,
    "NET_BIND_SERVICE": 10,
    "NET_RAW": 13,
    "IPC_LOCK": 14,
    "SYS_CHROOT": 18,
    "SYS_NICE": 23,
    "MKNOD": 27,
}
_OVER_FILES_AND_USERS: Final = frozenset(("CHOWN", "DAC_OVERRIDE", "FOWNER", "SETGID", "SETPCAP"))
_RECIPES_OF_CAPABILITIES: Final = {
    "make a device": "MKNOD",
    "raise the priority": "SYS_NICE",
    "chroot": "SYS_CHROOT",
    "drop privileges": "SETGID",
    "give a silenced log away": "CHOWN",
    "take over the data": "CHOWN",
}
_ETC: Final = "(hosts|hostname|resolv.conf)"
_VOLUMES: Final = "/data|/var/lib/app|/var/log"


class Difference(NamedTuple):
    """A fact with two values. One that an executor did not report is None."""

    name: str
    ours: str | None
    dockers: str | None
    service: Service
    facts: Facts
    """All facts of the process task."""

    def __str__(self) -> str:
        return f"{self.name}: {self.ours!r} for the process, {self.dockers!r} for the container"

    def is_about(self, pattern: str) -> bool:
        return bool(re.fullmatch(f"({pattern})( in (exec|check))?", self.name))

    def only_we_can(self, recipes: str) -> bool:
        return self.is_about(f"recipe ({recipes})") and str(self.ours).startswith("works")

    def only_docker_can(self, recipes: str) -> bool:
        return self.is_about(f"recipe ({recipes})") and str(self.dockers).startswith("works")

    @property
    def user(self) -> str:
        return self.facts["credentials Uid"].split()[0]

    @property
    def capabilities(self) -> tuple[int, int] | None:
        """Return both sets, if the fact is a set of capabilities."""
        is_set = self.is_about("credentials Cap...|recipe use file capabilities")
        found = [re.search("[0-9a-f]{16}", str(each)) for each in (self.ours, self.dockers)]
        return (int(found[0][0], 16), int(found[1][0], 16)) if is_set and all(found) else None


def _init(each: Difference) -> bool:
    if each.is_about("pid"):
        return each.ours == "2" and not each.service.spec.no_init
    return each.ours is None and each.is_about("(file|mount) /sbin(/docker-init)?( .*)?")


def _devices(each: Difference) -> bool:
    if each.is_about("mount .* nodev|mount /dev/(null|zero|full|random|urandom|tty)( .*)?"):
        return each.ours is not None and not each.dockers
    if "MKNOD" in each.service.spec.cap_add:
        return False
    if sets := each.capabilities:
        return sets[0] == sets[1] & ~_MKNOD
    return each.only_docker_can("make a device")


def _added_capabilities(each: Difference) -> bool:
    spec = each.service.spec
    restored = _OVER_FILES_AND_USERS if "ALL" in spec.cap_drop else _OVER_FILES_AND_USERS & set(spec.cap_drop)
    added = set(spec.cap_add) - restored - {"SETUID"} if each.user != "0" else set()
    if sets := each.capabilities:
        expected = sets[1] | sum(1 << _BITS[name] for name in added)
        if each.is_about("recipe .*"):  # a program with file capabilities keeps only those
            return sets[0] == expected & 1 << _BITS["NET_BIND_SERVICE"]
        return sets[0] == expected and "CapBnd" not in each.name
    if "DAC_OVERRIDE" in added:  # it opens and lists every file
        return each.only_we_can(".*") or (each.is_about("file .*") and each.dockers is None)
    return any(each.only_we_can(recipe) for recipe, name in _RECIPES_OF_CAPABILITIES.items() if name in added)


def _scratch_folders(each: Difference) -> bool:
    if each.is_about("file /run owner"):
        return each.ours == f"{each.user}:0"
    if each.is_about("file /(run|tmp)( mode| owner)?"):
        return each.dockers is None
    if each.is_about("mount /(run|tmp)( .*)?") and each.dockers is None:
        return each.service.spec.read_only
    if each.only_we_can("write in /(run|tmp)"):
        return True
    return each.service.spec.read_only and each.only_we_can("write in /run/.*")


def _files_in_etc(each: Difference) -> bool:
    is_ours = each.is_about(f"mount /etc/{_ETC}( .*)?|file /etc/{_ETC} size|file /dev/\\.{_ETC}( .*)?")
    return is_ours or (each.service.spec.read_only and each.only_we_can("add a host|change the resolver"))


def _memory_mounts(each: Difference) -> bool:
    mounts = each.service.spec.mounts
    in_memory = "|".join(("/dev/shm", *(e.target for e in mounts if e.type == types.MOUNT_TYPE_TMPFS)))
    if each.is_about(f"mount ({in_memory}) noexec|mount /dev/shm size"):
        return each.ours == ""
    return each.only_we_can("run from /dev/shm") or each.is_about("mount /dev size")


def _secrets(each: Difference) -> bool:
    spec = each.service.spec
    targets = (e.target.replace("/var/run/", "/run/") for e in (*spec.secrets, *spec.configs))
    return each.ours == "yes" and each.name in (f"mount {target} nosuid" for target in targets)


def _empty_volumes(each: Difference) -> bool:
    identity = f"{each.user}:{each.facts['credentials Gid'].split()[0]}"
    volumes = [path for path in _VOLUMES.split("|") if f"mount {path}" in each.facts]
    given = [path for path in volumes if each.facts[f"file {path} owner"] == identity]
    if each.name in (f"file {path} owner" for path in given):
        return each.dockers == "0:0"
    recipes = [f"write in {path}" for path in given] + ["take over the data"] * ("/var/lib/app" in given)
    return bool(recipes) and each.only_we_can("|".join(recipes))


def _processes(each: Difference) -> bool:
    if each.is_about("cgroup (pids/)?pids.max"):
        limit = each.service.spec.limits.pids
        return each.ours == str(limit + 1) if limit else str(each.ours).isdecimal()
    return each.is_about("rlimit Max pending signals")


def _kernel_files(each: Difference) -> bool:
    is_other_controller = each.is_about("mount /sys/fs/cgroup/(?!(cpu|cpuacct|memory|pids)\\b).*")
    is_masked = (
        each.is_about("mount /(proc|sys)/.*") and each.facts.get(" ".join(each.name.split()[:2])) == "tmpfs"
    )
    is_mask = is_masked and not each.name.startswith("mount /sys/fs/cgroup/")
    return is_other_controller or is_mask


INTENDED: Final[dict[str, Callable[[Difference], bool]]] = {
    "PID 1": _init,
    "Devices": _devices,
    "`--cap-add` for a user other than root": _added_capabilities,
    "`/run` and `/tmp`": _scratch_folders,
    "`hosts`, `hostname` and `resolv.conf` in `/etc`": _files_in_etc,
    "`/dev/shm` and tmpfs mounts": _memory_mounts,
    "Secrets and configs": _secrets,
    "An empty volume": _empty_volumes,
    "Processes and pending signals": _processes,
    "`/proc` and `/sys`": _kernel_files,
}
"""What explains a difference, by the subject of its row in docs/service-reference.md."""


def unexplained(service: Service, ours: Facts, dockers: Facts) -> Iterator[Difference]:
    if "ready" not in ours or "ready" not in dockers:
        yield Difference("end", ours["end"], dockers["end"], service, ours)
        return
    for name in sorted(ours.keys() | dockers.keys()):
        each = Difference(name, ours.get(name), dockers.get(name), service, ours)
        if each.ours != each.dockers and not any(explains(each) for explains in INTENDED.values()):
            yield each
