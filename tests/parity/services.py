"""The generator of compared services. A seed gives an image's settings and a service's options."""

import signal
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any, Final

from swarmnet.api.v1 import types_pb2 as types

BLOBS: Final = {"text": b"text\n", "script": b"#!/bin/sh\necho added hook\n"}
STOP: Final = "stop"
_ENDINGS: Final = (STOP, STOP, "exit 0", "exit 3", "exit 137", "exec sh -c 'exec /missing'")
_CHECK_INTERVAL_NS: Final = 300 * 10**6
_CHECK_TIMEOUT_NS: Final = 600 * 10**9
_HARDENING: Final = ("CHOWN", "DAC_OVERRIDE", "SETGID", "SETUID")
_CAPABILITIES: Final = (*_HARDENING, "FOWNER", "KILL", "NET_BIND_SERVICE", "NET_RAW", "SYS_CHROOT", "SETPCAP")
_OPTIONAL: Final = ("IPC_LOCK", "SYS_NICE", "MKNOD")
_FILES: Final = (
    ("secrets", "/run/secrets/password", "text"),
    ("secrets", "/var/run/secrets/token", "text"),
    ("secrets", "/run/secrets/hook", "script"),
    ("configs", "/settings", "text"),
    ("configs", "/etc/app/app.conf", "text"),
    ("configs", "/run/app/site.conf", "text"),
    ("configs", "/docker-entrypoint.d/20-added", "script"),
)


@dataclass
class Service:
    seed: int
    is_bare: bool
    """Whether the image has only programs, like those built from `scratch`."""
    ending: str
    """STOP, or the shell command with which the task ends by itself."""
    settings: dict[str, Any] = field(default_factory=dict)
    """The image's configuration."""
    spec: types.ServiceSpec = field(default_factory=types.ServiceSpec)
    has_check: bool = False
    pulled_image: str = ""

    @property
    def image(self) -> str:
        return self.pulled_image or f"compared:{self.seed}"

    def __str__(self) -> str:
        return f"seed {self.seed}\nimage{', bare' * self.is_bare}: {self.settings}\n{self.spec}"


class _Dice(Random):
    def sometimes(self, share: float = 0.3) -> bool:
        return self.random() < share

    def some(self, choices: tuple[Any, ...], share: float = 0.3) -> list[Any]:
        return [each for each in choices if self.sometimes(share)]


def draw(seed: int, host_folder: Path) -> Service:
    """Return the service of a seed. Its bind mounts have their sources in `host_folder`."""
    dice = _Dice(seed)
    service = Service(seed, is_bare=dice.sometimes(0.15), ending=dice.choice(_ENDINGS))
    for step in (_command, _identity, _privileges, _limits, _files, _health_check):
        step(service, dice)
    _mounts(service, dice, host_folder)
    return service


def _command(service: Service, dice: _Dice) -> None:
    settings, spec = service.settings, service.spec
    probe = ["probe", "main", service.ending, *dice.some(("two words", "", "$HOME", "ü"))]
    style = dice.choice(("image", "image's entrypoint", "arguments", "entrypoint", "empty entrypoint"))
    if style == "image":
        settings["Cmd"] = probe
    elif style == "image's entrypoint":
        settings["Entrypoint"], settings["Cmd"] = ["/bin/entry"], probe
    elif style == "arguments":
        settings["Entrypoint"], settings["Cmd"] = ["entry"], ["/missing"]
        spec.command.extend(probe)
    elif style == "entrypoint":
        settings["Entrypoint"], settings["Cmd"] = ["/missing"], ["unused"]
        spec.entrypoint.extend(probe)
    else:
        settings["Entrypoint"] = ["/missing"]
        spec.entrypoint.append("")
        spec.command.extend(probe)
    settings["Env"] = dice.some(("PATH=/usr/bin:/bin", "HOME=/image", "SHARED=image", "LANG=C.UTF-8"))
    spec.env.extend(dice.some(("SHARED=service", "EMPTY=", "HOME=/service", "TEXT=a=b c", "HOSTNAME=other")))
    if dice.sometimes():
        settings["StopSignal"] = dice.choice(("SIGQUIT", "WINCH", str(int(signal.SIGINT))))
    if dice.sometimes():
        spec.stop_signal = dice.choice(("SIGINT", "SIGHUP", "SIGUSR1"))
    spec.init, spec.no_init = dice.choice(((False, False), (True, False), (False, True)))


def _identity(service: Service, dice: _Dice) -> None:
    users = ("0", "1000", "1000:1000", "4242", "4242:0", "0:50")
    users += () if service.is_bare else ("app", "nonroot", "app:staff", "root")
    folders = (
        "/",
        "/new/folder",
        *(() if service.is_bare else ("/home/nonroot", "/var/lib/app", "/var/run")),
    )
    if dice.sometimes():
        service.settings["User"] = dice.choice(users)
    if dice.sometimes(0.5):
        service.spec.user = dice.choice(users)
    if dice.sometimes(0.5):
        service.settings["WorkingDir"] = dice.choice(folders)
    if dice.sometimes():
        service.spec.workdir = dice.choice(folders)
    service.spec.groups.extend(dice.some(("77", *(() if service.is_bare else ("staff",))), 0.15))


def _privileges(service: Service, dice: _Dice) -> None:
    spec = service.spec
    if dice.sometimes():
        spec.cap_drop.append("ALL")
        spec.cap_add.extend(_HARDENING if dice.sometimes(0.6) else dice.some(_CAPABILITIES))
    elif dice.sometimes():
        spec.cap_drop.extend(dice.some(_CAPABILITIES))
        spec.cap_add.extend(each for each in dice.some(_CAPABILITIES) if each not in spec.cap_drop)
    spec.cap_add.extend(dice.some(_OPTIONAL, 0.1))
    spec.no_new_privileges = dice.sometimes()
    spec.read_only = dice.sometimes(0.25)


def _limits(service: Service, dice: _Dice) -> None:
    spec = service.spec
    if dice.sometimes(0.4):
        spec.limits.memory_bytes = dice.choice((64, 256)) << 20
        if dice.sometimes():
            spec.limits.swap_bytes = dice.choice((0, 32 << 20, -1))
    if dice.sometimes():
        spec.limits.nano_cpus = dice.choice((5, 10)) * 10**8
    if dice.sometimes():
        spec.limits.pids = dice.choice((100, 500))
    # runc 1.1 may raise the soft limit of a command's open files to the hard one.
    for name, soft, hard in dice.some((("nofile", 1024, 1024), ("core", 0, 0), ("memlock", 4096, 8192)), 0.2):
        spec.ulimits.add(name=name, soft=soft, hard=hard)
    spec.sysctls.extend(dice.some(("net.core.somaxconn=77", "kernel.shmmax=1000000"), 0.2))
    spec.oom_score_adj = dice.choice((0, 0, 0, 300))


def _files(service: Service, dice: _Dice) -> None:
    for kind, target, blob in dice.some(_FILES, 0.25):
        if service.is_bare and target.startswith("/var/run"):
            continue
        reference = getattr(service.spec, kind).add(id=blob, name=blob, target=target)
        if dice.sometimes(0.8 if blob == "script" else 0.3):
            reference.mode = dice.choice((0o555, 0o750) if blob == "script" else (0o400, 0o440, 0o666))
        if dice.sometimes():
            reference.uid, reference.gid = "1000", "50"


def _health_check(service: Service, dice: _Dice) -> None:
    if dice.sometimes(0.4):
        service.settings["Shell"] = ["/bin/other-shell", "-c"]
    tests = (["CMD", "probe", "check"], ["CMD-SHELL", "probe check"], ["CMD-SHELL", 'probe check "$HOME"'])
    times = {"Interval": _CHECK_INTERVAL_NS, "Timeout": _CHECK_TIMEOUT_NS}
    if dice.sometimes():
        service.settings["Healthcheck"] = {"Test": dice.choice(tests), **times}
        service.has_check = True
    if dice.sometimes():
        health = service.spec.health
        health.test.extend(dice.choice((*tests, ["NONE"])))
        health.interval.FromNanoseconds(_CHECK_INTERVAL_NS)
        health.timeout.FromNanoseconds(_CHECK_TIMEOUT_NS)
        service.has_check = health.test != ["NONE"]


def _mounts(service: Service, dice: _Dice, host_folder: Path) -> None:
    add = service.spec.mounts.add
    if dice.sometimes():
        service.settings["Volumes"] = {dice.choice(("/var/lib/app", "/data")): {}}
    for target in dice.some(("/var/lib/app", "/data", "/var/log"), 0.2):
        name = f"volume-{service.seed}{target.replace('/', '-')}" if dice.sometimes(0.7) else ""
        add(
            source=name,
            target=target,
            volume_nocopy=dice.sometimes(0.2),
            read_only=bool(name) and dice.sometimes(0.2),
        )
    for target in dice.some(("/scratch", "/tmp", "/dev/shm"), 0.15):
        size, mode = dice.choice((0, 8 << 20)), dice.choice((0, 0o750))
        if target != "/scratch":
            mode = 0  # on an existing directory, runc before 1.1.8 ignores the mode
        add(type=types.MOUNT_TYPE_TMPFS, target=target, tmpfs_size_bytes=size, tmpfs_mode=mode)
    for source, target in dice.some((("folder", "/host"), ("file", "/etc/localtime")), 0.2):
        add(
            type=types.MOUNT_TYPE_BIND,
            source=str(host_folder / source),
            target=target,
            read_only=dice.sometimes(),
        )
