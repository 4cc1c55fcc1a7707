"""Validation and update of the cluster settings that an operator can choose at `swarm init` or later."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from google.protobuf.duration_pb2 import Duration

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import (
    MAX_CERTIFICATE_LIFETIME_S,
    MAX_HEARTBEAT_PERIOD_S,
    MAX_KEY_ROTATION_PERIOD_S,
    MAX_RECONNECT_LIMIT_S,
    MAX_RETIRE_GRACE_S,
    MAX_ROTATION_DEADLINE_S,
    MAX_TASK_HISTORY,
    MIN_CERTIFICATE_LIFETIME_S,
    MIN_HEARTBEAT_PERIOD_S,
    MIN_KEY_ROTATION_PERIOD_S,
    MIN_RECONNECT_LIMIT_S,
    MIN_RETIRE_GRACE_S,
    MIN_ROTATION_DEADLINE_S,
)


@dataclass(frozen=True, slots=True)
class DurationSetting:
    """A duration field of Cluster and its allowed range. `what` names the setting in error messages."""

    field: str
    what: str
    shortest_s: float
    longest_s: float
    hint: str

    def check(self, value: Duration) -> None:
        """Raise InvalidArgument if the duration is outside this setting's range."""
        seconds = value.ToTimedelta().total_seconds()
        if not self.shortest_s <= seconds <= self.longest_s:
            amount = f"{seconds / 3600:g} h" if seconds >= 3600 else f"{seconds:g} s"
            raise InvalidArgument(f"a {self.what} of {amount} is out of range", hint=self.hint)


KEY_ROTATION_PERIOD: Final = DurationSetting(
    "key_rotation_period",
    "key rotation period",
    MIN_KEY_ROTATION_PERIOD_S,
    MAX_KEY_ROTATION_PERIOD_S,
    "Use 1 minute to 30 days, such as 12h.",
)
KEY_ROTATION_DEADLINE: Final = DurationSetting(
    "rotation_deadline",
    "key rotation deadline",
    MIN_ROTATION_DEADLINE_S,
    MAX_ROTATION_DEADLINE_S,
    "Use 10 seconds to 1 hour, such as 5m: a rotation waits this long for each node.",
)
RETIRE_GRACE: Final = DurationSetting(
    "retire_grace",
    "grace period for retired keys",
    MIN_RETIRE_GRACE_S,
    MAX_RETIRE_GRACE_S,
    "Use 1 second to 1 hour, such as 10s: it must exceed the longest packet delay.",
)
HEARTBEAT_PERIOD: Final = DurationSetting(
    "heartbeat_period",
    "heartbeat period",
    MIN_HEARTBEAT_PERIOD_S,
    MAX_HEARTBEAT_PERIOD_S,
    "Use 1 second to 1 minute, such as 5s: a worker that misses three heartbeats is marked down.",
)
RECONNECT_LIMIT: Final = DurationSetting(
    "reconnect_limit",
    "reconnect limit",
    MIN_RECONNECT_LIMIT_S,
    MAX_RECONNECT_LIMIT_S,
    "Use 1 minute to 30 days, such as 1h: workers get this long to find managers at new addresses.",
)
CERTIFICATE_LIFETIME: Final = DurationSetting(
    "certificate_lifetime",
    "certificate lifetime",
    MIN_CERTIFICATE_LIFETIME_S,
    MAX_CERTIFICATE_LIFETIME_S,
    "Use 1 hour to 10 years, such as 2160h.",
)
_DURATIONS: Final[Mapping[str, DurationSetting]] = {
    "key_rotation_period": KEY_ROTATION_PERIOD,
    "key_rotation_deadline": KEY_ROTATION_DEADLINE,
    "retire_grace": RETIRE_GRACE,
    "heartbeat_period": HEARTBEAT_PERIOD,
    "reconnect_limit": RECONNECT_LIMIT,
    "certificate_lifetime": CERTIFICATE_LIFETIME,
}
"""The duration settings, keyed by their field name in UpdateClusterRequest."""
_PLAIN: Final = ("encrypt_by_default", "task_history")
"""Fields that have the same name in UpdateClusterRequest and in Cluster."""


def check_update(request: control.UpdateClusterRequest) -> None:
    """Raise InvalidArgument if the request sets nothing, or if a setting is out of range."""
    if not request.ListFields():
        raise InvalidArgument("no setting to change", hint="Specify at least one setting.")
    for name, setting in _DURATIONS.items():
        if request.HasField(name):  # type: ignore[arg-type]
            setting.check(getattr(request, name))
    if request.task_history > MAX_TASK_HISTORY:
        raise InvalidArgument(
            f"a task history of {request.task_history} is out of range", hint=f"Use 0 to {MAX_TASK_HISTORY}."
        )


def update(cluster: types.Cluster, request: control.UpdateClusterRequest) -> None:
    """Copy the settings that the request sets into `cluster`."""
    for name, setting in _DURATIONS.items():
        if request.HasField(name):  # type: ignore[arg-type]
            getattr(cluster, setting.field).CopyFrom(getattr(request, name))
    for name in _PLAIN:
        if request.HasField(name):  # type: ignore[arg-type]
            setattr(cluster, name, getattr(request, name))
