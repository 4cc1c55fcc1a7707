"""Refusal of the requests that a manager of an older release would accept but not honour."""

from typing import TYPE_CHECKING

from google.protobuf.message import Message

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition

if TYPE_CHECKING:
    from swarmnet.core.compat.features import Feature


def needed_feature(request: Message) -> Feature | None:
    """Return a feature that the request's services use, and that an older manager would accept but ignore."""
    specs = []
    if isinstance(request, (control.CreateServiceRequest, control.UpdateServiceRequest)):
        specs = [request.spec]
    elif isinstance(request, control.CheckChangesRequest):
        specs = [spec for e in request.changes for spec in (e.create_service.spec, e.update_service.spec)]
    if any(mount.volume_subpath for spec in specs for mount in spec.mounts):
        from swarmnet.core.compat.features import Feature  # deferred for start-up time

        return Feature.VOLUME_SUBPATHS
    return None


def check_supported(cluster: types.Cluster, feature: Feature) -> None:
    """Raise FailedPrecondition if the cluster version is too low for the feature."""
    from swarmnet.core.compat.version import format_version  # deferred for start-up time

    if cluster.cluster_version < feature.since:
        raise FailedPrecondition(
            f"{feature.summary} needs release {format_version(feature.since)}.0 or later on every node",
            hint="Run `swarmnet doctor` to find the older nodes, and upgrade or remove them.",
        )
