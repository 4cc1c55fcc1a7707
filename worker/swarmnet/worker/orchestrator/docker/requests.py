"""What a service asks for, in the words of the Docker Engine API (https://docs.docker.com/reference/api/engine/):
the body of ContainerCreate, for a task and for its holder."""

from __future__ import annotations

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
from swarmnet.core.orchestrator.privileges import MAY_GAIN
from swarmnet.core.orchestrator.registries import full_name
from swarmnet.worker.orchestrator.docker import holder
from swarmnet.worker.orchestrator.process import private
from swarmnet.worker.orchestrator.process.executor import TaskSpec

_NONE: Final = {"Name": "no"}
"""Restarting is the managers' work."""


def for_pull(spec: TaskSpec) -> dict[str, Any]:
    """Arguments of aiodocker's `pull`, with the credentials that the service has for the image's registry."""
    if (kept := spec.blobs.get(spec.asked.registry_auth)) is None:
        return {"from_image": spec.image}
    auth = types.RegistryAuth.FromString(kept)
    token, by_name = auth.identity_token, {"username": auth.username, "password": auth.password}
    return {"from_image": full_name(spec.image), "auth": {"identitytoken": token} if token else by_name}


_BACK: Final = ("shared", "rshared")
"""What is mounted in the container comes to be on its host."""


def for_holder(spec: TaskSpec, labels: Mapping[str, str]) -> dict[str, Any]:
    """It may move itself into a namespace, and nothing else. Its task has its /etc/resolv.conf, too."""
    return {
        "Image": holder.IMAGE,
        "Hostname": spec.hostname,
        "Labels": dict(labels),
        "StopSignal": "SIGKILL",
        "HostConfig": {
            "NetworkMode": "none",
            "Dns": [RESOLVER_ADDRESS],
            "DnsSearch": list(spec.asked.dns.search),
            "DnsOptions": list(spec.asked.dns.options) or ["ndots:0"],
            "CapDrop": ["ALL"],
            "CapAdd": ["SYS_ADMIN"],
            "Binds": [f"{spec.namespace}:{holder.NAMESPACE}:ro"],
            "ReadonlyRootfs": True,
            "RestartPolicy": _NONE,
        },
    }


def for_task(
    spec: TaskSpec,
    labels: Mapping[str, str],
    holder_name: str,
    files: Iterable[tuple[Path, str]],
    hidden: Sequence[Path],
) -> dict[str, Any]:
    """`files` are paths of this host, and where the task is to find them; `hidden` are those that it must not
    see: FailedPrecondition for a mount of these.

    The engine's default capabilities leave out NET_ADMIN, so a task cannot undo its network.
    """
    asked = spec.asked
    bound = [_bind(str(source), target, read_only=True) for source, target in files]
    return {
        "Image": spec.image,
        "Entrypoint": list(asked.entrypoint) or None,
        "Cmd": list(spec.command) or None,
        "Env": [*spec.own_variables, *spec.variables],
        "User": asked.user,
        "WorkingDir": asked.workdir,
        "Labels": {**dict(each.split("=", 1) for each in asked.container_labels), **labels},
        "Tty": asked.tty,
        "OpenStdin": asked.open_stdin,
        "StopSignal": asked.stop_signal or None,
        "StopTimeout": math.ceil(spec.grace_s),
        "Healthcheck": _health(asked.health),
        "HostConfig": {
            "NetworkMode": f"container:{holder_name}",
            "Mounts": [*chain.from_iterable(_mount(each, labels, hidden) for each in asked.mounts), *bound],
            "NanoCpus": asked.limits.nano_cpus,
            "Memory": asked.limits.memory_bytes,
            **_swap(asked.limits),
            "OomScoreAdj": asked.oom_score_adj,
            "LogConfig": {"Type": asked.log_driver.name, "Config": dict(asked.log_driver.options)},
            "PidsLimit": asked.limits.pids or None,
            "CapAdd": list(asked.cap_add),
            "CapDrop": list(asked.cap_drop),
            "SecurityOpt": [] if MAY_GAIN in asked.cap_add else ["no-new-privileges"],
            "ReadonlyRootfs": asked.read_only,
            "GroupAdd": list(asked.groups),
            "Ulimits": [{"Name": each.name, "Soft": each.soft, "Hard": each.hard} for each in asked.ulimits],
            "Sysctls": dict(each.split("=", 1) for each in asked.sysctls),
            "Init": asked.init or None,
            "RestartPolicy": _NONE,
        },
    }


def _swap(limits: types.Resources) -> dict[str, int]:
    """An engine counts memory and swap together."""
    options = {}
    if limits.HasField("swap_bytes"):
        options["MemorySwap"] = limits.memory_bytes + limits.swap_bytes if limits.swap_bytes >= 0 else -1
    if limits.HasField("swappiness"):
        options["MemorySwappiness"] = limits.swappiness
    return options


def _mount(mount: types.Mount, labels: Mapping[str, str], hidden: Sequence[Path]) -> Iterator[dict[str, Any]]:
    """A new volume with a name gets the labels of its first task. What is hidden in a folder is covered."""
    if mount.type == types.MOUNT_TYPE_TMPFS:
        yield _tmpfs(mount.target, mount.tmpfs_size_bytes, mount.tmpfs_mode or 0o1777, mount.read_only)
    elif mount.type == types.MOUNT_TYPE_BIND:
        source = Path(mount.source).resolve()
        covered = private.shown(source, mount.source, hidden)
        if covered and mount.bind_propagation in _BACK:
            raise FailedPrecondition(
                f"{mount.source} has swarmnet's own directories: what covers them in a container would cover "
                f"them on the node, too, by bind-propagation={mount.bind_propagation}",
                hint="Use a folder in it, or rslave.",
            )
        bound = _bind(mount.source, mount.target, read_only=mount.read_only)
        if mount.bind_propagation:
            bound["BindOptions"] = {"Propagation": mount.bind_propagation}
        yield bound
        for each in covered:
            yield _tmpfs(str(Path(mount.target) / each.relative_to(source)), 4096, 0o700, read_only=True)
    else:
        _check_volume(mount, hidden)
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


def _check_volume(mount: types.Mount, hidden: Sequence[Path]) -> None:
    """FailedPrecondition for a folder with swarmnet's own: in a volume it cannot be covered."""
    volume = file_system(mount)
    if volume is None or volume.kind != "bind":
        return
    if private.shown(Path(volume.device).resolve(), volume.device, hidden):
        raise FailedPrecondition(
            f"{volume.device} has swarmnet's own directories, and cannot be a volume",
            hint="Use a folder in it, or --mount type=bind.",
        )


def _tmpfs(target: str, size: int, mode: int, read_only: bool) -> dict[str, Any]:
    options = {"SizeBytes": size, "Mode": mode}
    return {"Type": "tmpfs", "Target": target, "ReadOnly": read_only, "TmpfsOptions": options}


def _bind(source: str, target: str, *, read_only: bool) -> dict[str, Any]:
    return {"Type": "bind", "Source": source, "Target": target, "ReadOnly": read_only}


def _health(health: types.HealthCheck) -> dict[str, Any] | None:
    """Times in nanoseconds. What is empty is the image's, or else the engine's default, which is ours."""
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
