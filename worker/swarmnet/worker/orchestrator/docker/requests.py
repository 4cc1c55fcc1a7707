"""Docker Engine API requests for a task and its holder (https://docs.docker.com/reference/api/engine/)."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, Final

from google.protobuf.duration_pb2 import Duration

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.service_document import volume_options
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.limits import RESOLVER_ADDRESS
from swarmnet.core.orchestrator.mounts import file_system
from swarmnet.core.orchestrator.privileges import DEFAULT_SYSCTLS, may_gain
from swarmnet.core.orchestrator.registries import full_name
from swarmnet.worker.orchestrator.docker import holder
from swarmnet.worker.orchestrator.process import private
from swarmnet.worker.orchestrator.task_spec import ImageUser, TaskSpec

_NO_RESTART: Final = {"Name": "no"}
"""The restart policy of all containers. The managers or the worker restart a task, in new containers."""


def for_pull(spec: ImageUser) -> dict[str, Any]:
    """Return the arguments for aiodocker's `pull`, including the service's registry credentials."""
    if (credentials := spec.blobs.get(spec.service_spec.registry_auth)) is None:
        return {"from_image": spec.image}
    auth = types.RegistryAuth.FromString(credentials)
    token, by_name = auth.identity_token, {"username": auth.username, "password": auth.password}
    return {"from_image": full_name(spec.image), "auth": {"identitytoken": token} if token else by_name}


_SHARED_PROPAGATIONS: Final = ("shared", "rshared")
"""The propagation modes in which mounts made in the container also appear on the host."""


def for_holder(spec: TaskSpec, labels: Mapping[str, str]) -> dict[str, Any]:
    """Return the ContainerCreate body for a task's holder: the pause container in its network namespace.

    The holder has only the capability to enter a namespace. The task's container shares its resolv.conf,
    hosts and hostname files.
    """
    options = list(spec.service_spec.dns.options)
    if not any(each.startswith("ndots:") for each in options):
        options.append("ndots:0")
    return {
        "Image": holder.IMAGE,
        "Hostname": spec.hostname,
        "Labels": dict(labels),
        "StopSignal": "SIGKILL",
        "HostConfig": {
            "NetworkMode": "none",
            "Dns": [RESOLVER_ADDRESS],
            "DnsSearch": list(spec.service_spec.dns.search),
            "DnsOptions": options,
            "ExtraHosts": [f"{name}:{address}" for name, address in spec.hosts],
            "CapDrop": ["ALL"],
            "CapAdd": ["SYS_ADMIN"],
            "Binds": [f"{spec.namespace}:{holder.NAMESPACE}:ro"],
            "ReadonlyRootfs": True,
            "RestartPolicy": _NO_RESTART,
        },
    }


def for_task(
    spec: TaskSpec,
    labels: Mapping[str, str],
    holder_name: str,
    files: Iterable[tuple[Path, str]],
    hidden: Sequence[Path],
) -> dict[str, Any]:
    """Return the ContainerCreate body for a task's container.

    `files` holds (host path, target) pairs of secrets and configs. Raise FailedPrecondition if a mount would
    expose a directory in `hidden`. The engine's default capabilities exclude NET_ADMIN, so a task cannot
    reconfigure its network.
    """
    service_spec = spec.service_spec
    bound = [_bind(str(source), target, read_only=True) for source, target in files]
    return {
        "Image": spec.image,
        "Entrypoint": list(service_spec.entrypoint) or None,
        "Cmd": list(spec.command) or None,
        "Env": [*spec.own_variables, *spec.variables],
        "User": service_spec.user,
        "WorkingDir": service_spec.workdir,
        "Labels": {**spec.labels, **labels},
        "Tty": service_spec.tty,
        "OpenStdin": service_spec.open_stdin,
        "StopSignal": service_spec.stop_signal or None,
        "StopTimeout": math.ceil(spec.grace_s),
        "Healthcheck": _health(service_spec.health),
        "HostConfig": {
            "NetworkMode": f"container:{holder_name}",
            "Mounts": [
                *chain.from_iterable(_mount(each, labels, hidden) for each in service_spec.mounts),
                *bound,
            ],
            "NanoCpus": service_spec.limits.nano_cpus,
            "Memory": service_spec.limits.memory_bytes,
            **_swap(service_spec.limits),
            "OomScoreAdj": service_spec.oom_score_adj,
            "LogConfig": {
                "Type": service_spec.log_driver.name,
                "Config": dict(service_spec.log_driver.options),
            },
            "PidsLimit": service_spec.limits.pids or None,
            "CapAdd": list(service_spec.cap_add),
            "CapDrop": list(service_spec.cap_drop),
            "SecurityOpt": [] if may_gain(service_spec) else ["no-new-privileges"],
            "ReadonlyRootfs": service_spec.read_only,
            "GroupAdd": list(service_spec.groups),
            "Ulimits": [
                {"Name": each.name, "Soft": each.soft, "Hard": each.hard} for each in service_spec.ulimits
            ],
            # The engine sets its own defaults only in network namespaces that it creates.
            "Sysctls": dict(each.split("=", 1) for each in (*DEFAULT_SYSCTLS, *service_spec.sysctls)),
            "Init": service_spec.init or (False if service_spec.no_init else None),
            "RestartPolicy": _NO_RESTART,
        },
    }


def _swap(limits: types.Resources) -> dict[str, int]:
    """Return the swap settings. The engine's MemorySwap is the sum of memory and swap."""
    options = {}
    if limits.HasField("swap_bytes"):
        options["MemorySwap"] = limits.memory_bytes + limits.swap_bytes if limits.swap_bytes >= 0 else -1
    if limits.HasField("swappiness"):
        options["MemorySwappiness"] = limits.swappiness
    return options


def _mount(mount: types.Mount, labels: Mapping[str, str], hidden: Sequence[Path]) -> Iterator[dict[str, Any]]:
    """Yield the engine's mounts for one service mount, covering any private directories inside a bind mount.

    A new named volume gets the `labels` of its first task.
    """
    if mount.type == types.MOUNT_TYPE_TMPFS:
        yield _tmpfs(mount.target, mount.tmpfs_size_bytes, mount.tmpfs_mode or 0o1777, mount.read_only)
    elif mount.type == types.MOUNT_TYPE_BIND:
        source = Path(mount.source).resolve()
        covered = private.hidden_below(source, mount.source, hidden)
        if covered and mount.bind_propagation in _SHARED_PROPAGATIONS:
            raise FailedPrecondition(
                f"cannot mount {mount.source} with bind-propagation={mount.bind_propagation}: it contains "
                "swarmnet's own directories, and hiding them in the container would hide them on the node",
                hint="Mount a subdirectory, or use rslave.",
            )
        bound = _bind(mount.source, mount.target, read_only=mount.read_only)
        if mount.bind_propagation:
            bound["BindOptions"] = {"Propagation": mount.bind_propagation}
        yield bound
        for each in covered:
            yield _tmpfs(str(Path(mount.target) / each.relative_to(source)), 4096, 0o700, read_only=True)
    else:
        if (volume := file_system(mount)) is not None and volume.kind == "bind":
            private.check_volume_device(volume.device, hidden)
        options = volume_options(mount)
        if mount.source:
            options["Labels"] = options.get("Labels", {}) | labels
        yield {
            "Type": "volume",
            "Source": mount.source or None,
            "Target": mount.target,
            "ReadOnly": mount.read_only,
            "VolumeOptions": options,
        }


def _tmpfs(target: str, size: int, mode: int, read_only: bool) -> dict[str, Any]:
    options = {"SizeBytes": size, "Mode": mode}
    return {"Type": "tmpfs", "Target": target, "ReadOnly": read_only, "TmpfsOptions": options}


def _bind(source: str, target: str, *, read_only: bool) -> dict[str, Any]:
    return {"Type": "bind", "Source": source, "Target": target, "ReadOnly": read_only}


def _health(health: types.HealthCheck) -> dict[str, Any] | None:
    """Return the engine's health check settings, or None if the service has none.

    Unset values fall back to the image's, and then to the engine's defaults, which equal those of process
    tasks.
    """
    if not health.ListFields():
        return None
    return {
        "Test": list(health.test),
        "Interval": _ns(health.interval),
        "Timeout": _ns(health.timeout),
        "Retries": health.retries,
        "StartPeriod": _ns(health.start_period),
        "StartInterval": _ns(health.start_interval),
    }


def _ns(time: Duration) -> int:
    return time.ToNanoseconds()
