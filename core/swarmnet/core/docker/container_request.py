"""Conversion of a Docker API ContainerSpec to the container fields of a ServiceSpec."""

from collections.abc import Iterator
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.json_fields import Fields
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
_MAX_OOM_SCORE: Final = 1 << 30
"""Clamp for OomScoreAdj: fits the protobuf field, yet is large enough for the managers to reject it."""


def read_container(spec: types.ServiceSpec, container: Fields) -> Iterator[str]:
    """Parse a ContainerSpec into `spec` and yield warnings. Raise InvalidArgument for unsupported options."""
    _read_program(spec, container)
    yield from _read_environment(spec, container)
    _read_privileges(spec, container)
    _read_dns(spec, container)
    for mount in container.objects("Mounts"):
        _read_mount(spec, mount)
    for what, into in (("Secret", spec.secrets), ("Config", spec.configs)):
        for each in container.objects(f"{what}s"):
            _read_file(into.add(), each, what)
    if container.has("Healthcheck"):
        _read_health(spec.health, container.fields("Healthcheck"))
    if container.text("Isolation") not in ("", _DEFAULT):
        raise InvalidArgument("Linux containers support only the default isolation")


def _read_program(spec: types.ServiceSpec, container: Fields) -> None:
    image = container.text("Image")
    spec.image = _HOST if image == f"{_HOST}:latest" else image  # the docker CLI adds `:latest`
    spec.entrypoint.extend(container.texts("Command"))
    spec.command.extend(container.texts("Args"))
    spec.workdir, spec.user = container.text("Dir"), container.text("User")
    spec.groups.extend(container.texts("Groups"))
    spec.container_labels.extend(f"{name}={value}" for name, value in container.labels("Labels").items())
    has_init = container.has("Init")
    spec.stop_signal, spec.init = container.text("StopSignal"), container.flag("Init")
    spec.no_init = has_init and not spec.init
    if (grace := container.optional_number("StopGracePeriod")) is not None:
        spec.stop_grace_period.FromNanoseconds(grace)
    spec.hostname = container.text("Hostname")
    spec.tty, spec.open_stdin = container.flag("TTY"), container.flag("OpenStdin")
    score = container.number("OomScoreAdj")
    spec.oom_score_adj = max(-_MAX_OOM_SCORE, min(score, _MAX_OOM_SCORE))


def _read_environment(spec: types.ServiceSpec, container: Fields) -> Iterator[str]:
    for entry in container.texts("Env"):
        name, equals, _ = entry.partition("=")
        if equals:
            spec.env.append(entry)
        else:
            yield f"{name} has no value: tasks get the image's value, if any"


def _read_privileges(spec: types.ServiceSpec, container: Fields) -> None:
    privileges = container.fields("Privileges")
    for name in ("Seccomp", "AppArmor"):
        mode = privileges.fields(name)
        if mode.text("Mode") not in ("", _DEFAULT):
            raise InvalidArgument(f"only the default {name} mode is supported")
    spec.cap_add.extend(container.texts("CapabilityAdd"))
    spec.cap_drop.extend(container.texts("CapabilityDrop"))
    added = {name.upper().removeprefix("CAP_") for name in spec.cap_add}
    # Without that capability it holds anyway, and storing it would replace the tasks of earlier releases.
    spec.no_new_privileges = privileges.flag("NoNewPrivileges") and MAY_GAIN in added
    spec.read_only = container.flag("ReadOnly")
    for each in container.objects("Ulimits"):
        spec.ulimits.add(name=each.text("Name"), soft=each.number("Soft"), hard=each.number("Hard"))
    spec.sysctls.extend(f"{name}={value}" for name, value in container.labels("Sysctls").items())


def _read_dns(spec: types.ServiceSpec, container: Fields) -> None:
    """Parse the extra hosts, which are hosts(5) lines, and the DNS settings into `spec`."""
    for line in container.texts("Hosts"):
        address, *names = line.split() or [""]
        if not names:
            raise InvalidArgument(f"invalid extra host {line!r}", hint="Write it as ADDRESS NAME.")
        spec.dns.hosts.extend(f"{name}:{address}" for name in names)
    dns = container.fields("DNSConfig")
    spec.dns.servers.extend(dns.texts("Nameservers"))
    spec.dns.search.extend(dns.texts("Search"))
    spec.dns.options.extend(dns.texts("Options"))


def _read_mount(spec: types.ServiceSpec, mount: Fields) -> None:
    kind, target = mount.text("Type"), mount.text("Target")
    if kind not in _MOUNTS:
        raise InvalidArgument(f"unsupported mount type {kind!r}", hint="Use volume, bind or tmpfs.")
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
        volume_subpath=volume.text("Subpath"),
    )
    mount.ignore("Consistency")  # used only by Docker Desktop


def _read_file(into: types.FileReference, reference: Fields, what: str) -> None:
    into.id, into.name = reference.text(f"{what}ID"), reference.text(f"{what}Name")
    file = reference.fields("File")
    into.target, into.uid, into.gid = file.text("Name"), file.text("UID"), file.text("GID")
    if (mode := file.optional_count("Mode")) is not None:
        into.mode = mode


def _read_health(into: types.HealthCheck, health: Fields) -> None:
    """Parse a health check into `into`. A zero value selects the image's or the managers' default."""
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
