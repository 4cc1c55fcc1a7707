"""Validation of a service's per-task options: resources, mounts, privileges, health checks and files."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from ipaddress import ip_address
from typing import Final, TypeVar

from google.protobuf.duration_pb2 import Duration
from google.protobuf.internal.containers import RepeatedScalarFieldContainer
from google.protobuf.message import Message

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.ids import check_name
from swarmnet.core.network.rules.extra_hosts import HOST_GATEWAY
from swarmnet.core.orchestrator.generic_resources import parse_wanted
from swarmnet.core.orchestrator.log_options import FILE_DRIVERS, rotation
from swarmnet.core.orchestrator.mounts import check_options
from swarmnet.core.orchestrator.privileges import (
    DEFAULT_CAPABILITIES,
    LIMITS,
    OPTIONAL_CAPABILITIES,
    capability_name,
    is_namespaced,
)
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.signals import signal_of
from swarmnet.manager.specs import lookup

_MIN_MEMORY_BYTES: Final = 4 * 1024 * 1024
_MAX_DNS_SERVERS: Final = 3
_SECRETS: Final = "/run/secrets/"
_NONE: Final = "NONE"
_MIN_TEST_WORDS: Final = {_NONE: 1, "CMD": 2, "CMD-SHELL": 2}
"""The minimum length of a health check's `test`, by its first word."""
_MAX_DURATION_NS: Final = 1 << 63
"""The limit on durations, as in Docker: they must fit in a signed 64-bit count of nanoseconds."""
BlobT = TypeVar("BlobT", types.Secret, types.Config)


def check_duration(value: Duration, what: str) -> None:
    """Raise InvalidArgument if a duration is negative or too long. `what` names it in the error."""
    if value.ToNanoseconds() < 0:
        raise InvalidArgument(
            f"negative {what} is not allowed", hint="Use a duration of zero or more, such as 10s."
        )
    if value.ToNanoseconds() >= _MAX_DURATION_NS:
        raise InvalidArgument(f"the {what} is above the limit of 292 years", hint="Use a shorter duration.")


def check_no_nul(value: object, name: str = "") -> None:
    """Raise InvalidArgument if any string in a message has a NUL, at which the kernel would truncate it."""
    match value:
        case str() if "\0" in value:
            raise InvalidArgument(f"{name} has a NUL character", hint="Remove the NUL character.")
        case Message():
            for field, inner in value.ListFields():
                check_no_nul(inner, f"{name}.{field.name}" if name else field.name)
        case Mapping():
            check_no_nul([*value.keys(), *value.values()], name)
        case Sequence() if not isinstance(value, str | bytes):
            for each in value:
                check_no_nul(each, name)


def check_task(spec: types.ServiceSpec) -> None:
    """Raise InvalidArgument if a per-task option is invalid. Secrets and configs are checked separately."""
    _check_resources(spec.limits, "limit")
    _check_resources(spec.reservations, "reservation")
    if spec.limits.generic:
        raise InvalidArgument(
            "generic resources cannot be limited", hint="Reserve them with --generic-resource."
        )
    parse_wanted(f"{kind}={number}" for kind, number in spec.reservations.generic.items())
    if spec.reservations.pids:
        raise InvalidArgument("pids cannot be reserved", hint="Use --limit-pids.")
    for name, what in (("nano_cpus", "CPUs"), ("memory_bytes", "memory")):
        limit, reserved = getattr(spec.limits, name), getattr(spec.reservations, name)
        if limit and reserved > limit:
            raise InvalidArgument(
                f"cannot reserve more {what} than the task's limit",
                hint="Reserve at most as much as the limit.",
            )
    _check_swap(spec.limits)
    _check_oom_and_logging(spec)
    for mount in spec.mounts:
        _check_mount(mount)
    _check_unique_targets((mount.target for mount in spec.mounts), "mount")
    _check_health(spec.health)
    _check_stop_signal(spec.stop_signal)
    if spec.hostname:
        check_name(spec.hostname, "host")
    for label in spec.container_labels:
        if "=" not in label[1:]:
            raise InvalidArgument(f"invalid container label {label!r}", hint="Write KEY=VALUE.")
    if spec.workdir and not spec.workdir.startswith("/"):
        raise InvalidArgument(f"working directory {spec.workdir!r} is not absolute", hint="Start it with /.")


def _check_resources(resources: types.Resources, what: str) -> None:
    if min(resources.nano_cpus, resources.memory_bytes, resources.pids) < 0:
        raise InvalidArgument(f"negative resource {what} is not allowed", hint="Use 0 for none.")
    if 0 < resources.memory_bytes < _MIN_MEMORY_BYTES:
        raise InvalidArgument(
            f"invalid memory {what} of {resources.memory_bytes} bytes: must be at least 4MiB",
            hint="Write it with a unit, for example 64M.",
        )


def _check_oom_and_logging(spec: types.ServiceSpec) -> None:
    """Raise InvalidArgument if the OOM score adjustment or the log driver's options are invalid."""
    if not -1000 <= spec.oom_score_adj <= 1000:
        raise InvalidArgument(
            f"invalid oom-score-adj {spec.oom_score_adj}", hint="Use a number from -1000 to 1000."
        )
    if spec.log_driver.name in FILE_DRIVERS:
        rotation(spec.log_driver)


def _check_stop_signal(text: str) -> None:
    try:
        if text:
            signal_of(text)
    except ValueError:
        raise InvalidArgument(
            f"unknown stop signal {text!r}", hint="Use a name such as SIGTERM or SIGINT."
        ) from None


def _check_swap(limits: types.Resources) -> None:
    if limits.HasField("swap_bytes") and (limits.swap_bytes < -1 or not limits.memory_bytes):
        raise InvalidArgument(
            "a swap limit must be -1 or more, and requires a memory limit",
            hint="Add --limit-memory. Use -1 for unlimited swap.",
        )
    if limits.swappiness > 100:
        raise InvalidArgument(f"invalid swappiness {limits.swappiness}", hint="Use a number from 0 to 100.")


def _check_mount(mount: types.Mount) -> None:
    if not _is_path(mount.target) or mount.target == "/":
        raise InvalidArgument(
            f"invalid mount target {mount.target!r}", hint="Use an absolute path other than /, without `..`."
        )
    if mount.type == types.MOUNT_TYPE_BIND and not _is_path(mount.source):
        raise InvalidArgument(
            f"invalid mount source {mount.source!r}", hint="A bind mount's source is an absolute path."
        )
    if mount.type == types.MOUNT_TYPE_VOLUME and mount.source:
        check_name(mount.source, "volume")
    check_options(mount)
    if mount.type == types.MOUNT_TYPE_TMPFS and mount.source:
        raise InvalidArgument("a tmpfs mount cannot have a source", hint="Omit source=.")
    if mount.type != types.MOUNT_TYPE_TMPFS and (mount.tmpfs_size_bytes or mount.tmpfs_mode):
        raise InvalidArgument("tmpfs options require a tmpfs mount", hint="Set type=tmpfs.")


def _is_path(text: str) -> bool:
    return text.startswith("/") and ".." not in text.split("/")


def _check_unique_targets(targets: Iterable[str], what: str) -> None:
    duplicates = [target for target, count in Counter(targets).items() if count > 1]
    if duplicates:
        raise InvalidArgument(
            f"two {what}s have the target {duplicates[0]}", hint="Give each a different target."
        )


def _check_health(health: types.HealthCheck) -> None:
    test = list(health.test)
    if test and len(test) < _MIN_TEST_WORDS.get(test[0], len(test) + 1):
        raise InvalidArgument(
            f"invalid health check {test}",
            hint="Use CMD with arguments, CMD-SHELL with a command line, or NONE.",
        )
    for name in ("interval", "timeout", "start_period", "start_interval"):
        check_duration(getattr(health, name), f"health {name}")
    if test[:1] == [_NONE] and len(health.ListFields()) > 1:
        raise InvalidArgument(
            "a disabled health check cannot have options", hint="Omit the other health options."
        )


def resolve_files(transaction: Transaction, spec: types.ServiceSpec) -> None:
    """Resolve a spec's secret and config references to IDs, and fill in default target paths.

    Each object becomes a precondition of the transaction, so that it cannot be removed concurrently. Raise
    NotFound for an unknown object, and InvalidArgument for a bad target or mode.
    """
    _resolve(transaction, spec.secrets, lookup.secret, types.Secret, _SECRETS)
    _resolve(transaction, spec.configs, lookup.config, types.Config, "/")
    mounts = (mount.target for mount in spec.mounts)
    _check_unique_targets((*(each.target for each in (*spec.secrets, *spec.configs)), *mounts), "file")


def _resolve(
    transaction: Transaction,
    references: Iterable[types.FileReference],
    find: Callable[[Transaction, str], BlobT],
    kind: type[BlobT],
    folder: str,
) -> None:
    for reference in references:
        blob = find(transaction, reference.id or reference.name)
        transaction.get(kind, blob.meta.id)
        reference.id, reference.name = blob.meta.id, blob.name
        target = reference.target or blob.name
        reference.target = target if target.startswith("/") else folder + target
        if not _is_path(reference.target) or reference.target.endswith("/"):
            raise InvalidArgument(
                f"invalid target {target!r} of {blob.name}", hint="Use the path of a file, without `..`."
            )
        if reference.mode > 0o7777:
            raise InvalidArgument(
                f"invalid mode {reference.mode:o} of {blob.name}", hint="Use an octal mode such as 0440."
            )


def check_privileges(spec: types.ServiceSpec) -> None:
    """Validate a spec's capabilities, ulimits, sysctls and DNS settings, and normalize capability names."""
    _normalize_capabilities(spec.cap_add)
    _normalize_capabilities(spec.cap_drop)
    for name in spec.cap_add:
        if name not in DEFAULT_CAPABILITIES | OPTIONAL_CAPABILITIES:
            raise InvalidArgument(
                f"capability {name} is not allowed: a task could reconfigure its network or access the host",
                hint=f"Capabilities that can be added: {', '.join(sorted(OPTIONAL_CAPABILITIES))}.",
            )
    for ulimit in spec.ulimits:
        _check_ulimit(ulimit)
    for sysctl in spec.sysctls:
        name, equals, value = sysctl.partition("=")
        if not equals or "\x00" in value or not is_namespaced(name):
            raise InvalidArgument(
                f"invalid sysctl {sysctl!r}: expected NAME=VALUE for a namespaced setting",
                hint="Use net.*, fs.mqueue.*, or the kernel.* settings for message queues, semaphores and "
                "shared memory.",
            )
    _check_dns(spec.dns)
    for host in spec.dns.hosts:
        _check_host(host)


def _normalize_capabilities(names: RepeatedScalarFieldContainer[str]) -> None:
    for index, text in enumerate(names):
        if not (name := capability_name(text)):
            raise InvalidArgument(
                f"unknown capability {text!r}", hint="Use a name from capabilities(7), such as NET_RAW."
            )
        names[index] = name


def _check_ulimit(ulimit: types.Ulimit) -> None:
    if ulimit.name not in LIMITS:
        raise InvalidArgument(f"invalid ulimit type: {ulimit.name}", hint=f"Use one of {', '.join(LIMITS)}.")
    soft, hard = (value if value >= 0 else float("inf") for value in (ulimit.soft, ulimit.hard))
    if min(ulimit.soft, ulimit.hard) < -1 or soft > hard:
        raise InvalidArgument(
            f"invalid ulimit {ulimit.name}={ulimit.soft}:{ulimit.hard}",
            hint="The soft limit must not exceed the hard limit. Use -1 for unlimited.",
        )


def _check_dns(dns: types.DnsConfig) -> None:
    if len(dns.servers) > _MAX_DNS_SERVERS:
        raise InvalidArgument(
            f"too many DNS servers: {len(dns.servers)}", hint=f"Use at most {_MAX_DNS_SERVERS}."
        )
    for server in dns.servers:
        try:
            ip_address(server)
        except ValueError:
            raise InvalidArgument(f"invalid DNS server {server!r}", hint="Use an IP address.") from None
    _check_words(dns.search, "DNS search domain")
    _check_words(dns.options, "DNS option")


def _check_host(text: str) -> None:
    name, _, address = text.partition(":")
    try:
        if address != HOST_GATEWAY:
            ip_address(address)
    except ValueError:
        name = ""
    if not name or not name.isprintable() or name.split() != [name]:
        raise InvalidArgument(
            f"invalid host {text!r}", hint="Write it as db.example.com:192.0.2.1, or NAME:host-gateway."
        )


def _check_words(words: Iterable[str], what: str) -> None:
    """Raise InvalidArgument unless each value is a single word that is safe to write into resolv.conf."""
    for word in words:
        if not word.isprintable() or len(word.split()) != 1 or word[0] in "#;":
            raise InvalidArgument(f"invalid {what} {word!r}", hint="Use a single word.")
