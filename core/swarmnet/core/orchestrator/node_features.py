"""What services may ask of their nodes, and 0.1.0 workers would silently ignore.

A worker says which of these features it knows (NodeCapabilities.features); the scheduler places no task on a
node that lacks a feature that the task needs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.mounts import LOCAL, typed_labels


def _any_mount(asks: Callable[[types.Mount], object]) -> Callable[[types.ServiceSpec], bool]:
    return lambda spec: any(asks(mount) for mount in spec.mounts)


FEATURES: Final[Mapping[str, Callable[[types.ServiceSpec], bool]]] = {
    "volume drivers": _any_mount(lambda mount: mount.volume_driver not in LOCAL or mount.volume_options),
    "volume-label": _any_mount(typed_labels),
    "volume-nocopy": _any_mount(lambda mount: mount.volume_nocopy),
    "tty": lambda spec: spec.tty,
    "stdin": lambda spec: spec.open_stdin,
    "oom-score-adj": lambda spec: spec.oom_score_adj != 0,
    "log drivers": lambda spec: bool(spec.log_driver.name or spec.log_driver.options),
    "swap limits": lambda spec: spec.limits.HasField("swap_bytes") or spec.limits.HasField("swappiness"),
    "bind-propagation": _any_mount(lambda mount: mount.bind_propagation not in ("", "rprivate")),
}
"""Operators see these names. A name never gets another meaning."""


def needed(spec: types.ServiceSpec) -> frozenset[str]:
    return frozenset(name for name, asks in FEATURES.items() if asks(spec))
