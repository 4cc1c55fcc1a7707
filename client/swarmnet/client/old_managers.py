"""Refusal of the requests that a manager of an older release would accept but not honour."""

from __future__ import annotations

from typing import TYPE_CHECKING

from google.protobuf.message import Message

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition

if TYPE_CHECKING:
    from swarmnet.core.compat.features import Feature


def asks_for_stateful(request: Message) -> bool:
    """Report whether the request has a stateful service, which 0.5.0 would run like any other."""
    if isinstance(request, (control.CreateServiceRequest, control.UpdateServiceRequest)):
        return request.spec.stateful
    return isinstance(request, control.CheckChangesRequest) and any(
        each.create_service.spec.stateful or each.update_service.spec.stateful for each in request.changes
    )


def check_stateful_supported(cluster: types.Cluster) -> None:
    """Raise FailedPrecondition if the cluster version, which never falls, allows no stateful services."""
    from swarmnet.core.compat.features import Feature  # deferred for start-up time

    check_supported(cluster, Feature.STATEFUL)


def check_supported(cluster: types.Cluster, feature: Feature) -> None:
    """Raise FailedPrecondition if the cluster version is too low for the feature."""
    from swarmnet.core.compat.version import format_version  # deferred for start-up time

    if cluster.cluster_version < feature.since:
        raise FailedPrecondition(
            f"{feature.summary} needs release {format_version(feature.since)}.0 or later on every node",
            hint="Run `swarmnet doctor` to find the older nodes, and upgrade or remove them.",
        )
