"""The container of a service's tasks, as docker's clients ask for it: docker's ContainerSpec."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.reading import Fields
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.privileges import MAY_GAIN

_HOST: Final = "host"
_MOUNTS: Final = {
    "": types.MOUNT_TYPE_VOLUME,
    "volume": types.MOUNT_TYPE_VOLUME,
    "bind": types.MOUNT_TYPE_BIND,
    "tmpfs": types.MOUNT_TYPE_TMPFS,
}
_DEFAULT: Final = "default"
_MOST_SCORE: Final = 1 << 30
"""This is far more than managers accept, but it fits the field of their API."""


def read_container(spec: types.ServiceSpec, container: Fields) -> Iterator[str]:
    """Reads the container into `spec`, and yields warnings. InvalidArgument for what swarmnet cannot do."""
    _read_program(spec, container)
    yield from _read_environment(spec, container)
    _read_privileges(spec, container)
    _read_names(spec, container)
    for mount in container.objects("Mounts"):
        _read_mount(spec, mount)
    for what, into in (("Secret", spec.secrets), ("Config", spec.configs)):
        for each in container.objects(f"{what}s"):
            _read_file(into.add(), each, what)
    if container.has("Healthcheck"):
        _read_health(spec.health, container.fields("Healthcheck"))
    if container.text("Isolation") not in ("", _DEFAULT):
        raise InvalidArgument("containers of Linux have no other isolation than the default")


def _read_program(spec: types.ServiceSpec, container: Fields) -> None:
    image = container.text("Image")
    spec.image = _HOST if image == f"{_HOST}:latest" else image  # docker's client tags what has no tag
    spec.entrypoint.extend(container.texts("Command"))
    spec.command.extend(container.texts("Args"))
    spec.workdir, spec.user = container.text("Dir"), container.text("User")
    spec.groups.extend(container.texts("Groups"))
    spec.container_labels.extend(f"{name}={value}" for name, value in container.labels("Labels").items())
    spec.stop_signal, spec.init = container.text("StopSignal"), container.flag("Init")
    if (grace := container.set_number("StopGracePeriod")) is not None:
        spec.stop_grace_period.FromNanoseconds(grace)
    spec.hostname = container.text("Hostname")
    spec.tty, spec.open_stdin = container.flag("TTY"), container.flag("OpenStdin")
    score = container.number("OomScoreAdj")
    spec.oom_score_adj = max(-_MOST_SCORE, min(score, _MOST_SCORE))


def _read_environment(spec: types.ServiceSpec, container: Fields) -> Iterator[str]:
    for entry in container.texts("Env"):
        name, equals, _ = entry.partition("=")
        if equals:
            spec.env.append(entry)
        else:
            yield f"{name} has no value: if the image has one, that is what tasks get"


def _read_privileges(spec: types.ServiceSpec, container: Fields) -> None:
    privileges = container.fields("Privileges")
    for name in ("Seccomp", "AppArmor"):
        mode = privileges.fields(name)
        if mode.text("Mode") not in ("", _DEFAULT):
            raise InvalidArgument(f"tasks have swarmnet's own protection, and no other {name} mode")
    spec.cap_add.extend(container.texts("CapabilityAdd"))
    spec.cap_drop.extend(container.texts("CapabilityDrop"))
    added = {name.upper().removeprefix("CAP_") for name in spec.cap_add}
    if privileges.flag("NoNewPrivileges") and MAY_GAIN in added:  # without it, no task gains any
        raise InvalidArgument(
            f"tasks with the capability {MAY_GAIN} may gain privileges: NoNewPrivileges would not hold",
            hint="Leave out one of the two.",
        )
    spec.read_only = container.flag("ReadOnly")
    for each in container.objects("Ulimits"):
        spec.ulimits.add(name=each.text("Name"), soft=each.number("Soft"), hard=each.number("Hard"))
    spec.sysctls.extend(f"{name}={value}" for name, value in container.labels("Sysctls").items())


def _read_names(spec: types.ServiceSpec, container: Fields) -> None:
    """Reads the hosts, which are lines of hosts(5), and the DNS settings."""
    for line in container.texts("Hosts"):
        address, *names = line.split() or [""]
        spec.dns.hosts.extend(f"{name}:{address}" for name in names)
    dns = container.fields("DNSConfig")
    spec.dns.servers.extend(dns.texts("Nameservers"))
    spec.dns.search.extend(dns.texts("Search"))
    spec.dns.options.extend(dns.texts("Options"))


def _read_mount(spec: types.ServiceSpec, mount: Fields) -> None:
    kind, target = mount.text("Type"), mount.text("Target")
    if kind not in _MOUNTS:
        raise InvalidArgument(f"no mount of type {kind!r}", hint="Use volume, bind or tmpfs.")
    tmpfs, volume = mount.fields("TmpfsOptions"), mount.fields("VolumeOptions")
    driver = volume.fields("DriverConfig")
    spec.mounts.add(
        type=_MOUNTS[kind],
        source=mount.text("Source"),
        target=target,
        read_only=mount.flag("ReadOnly"),
        tmpfs_size_bytes=tmpfs.number("SizeBytes"),
        tmpfs_mode=tmpfs.count("Mode"),
        bind_propagation=mount.fields("BindOptions").text("Propagation"),
        volume_driver=driver.text("Name"),
        volume_options=driver.labels("Options"),
        volume_labels=volume.labels("Labels"),
        volume_nocopy=volume.flag("NoCopy"),
    )
    mount.ignore("Consistency")  # of Docker Desktop alone


def _read_file(into: types.FileReference, reference: Fields, what: str) -> None:
    into.id, into.name = reference.text(f"{what}ID"), reference.text(f"{what}Name")
    file = reference.fields("File")
    into.target, into.uid, into.gid = file.text("Name"), file.text("UID"), file.text("GID")
    if (mode := file.set_count("Mode")) is not None:
        into.mode = mode


def _read_health(into: types.HealthCheck, health: Fields) -> None:
    """Reads the health check. 0 stands for the default of the image or of the managers."""
    into.test.extend(health.texts("Test"))
    for name, time in (
        ("Interval", into.interval),
        ("Timeout", into.timeout),
        ("StartPeriod", into.start_period),
        ("StartInterval", into.start_interval),
    ):
        if found := health.number(name):
            time.FromNanoseconds(found)
    into.retries = health.count("Retries")
