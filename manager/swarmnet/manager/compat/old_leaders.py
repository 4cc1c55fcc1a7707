"""The checks that a follower makes before it forwards a call to a leader that may run an older release."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError

from swarmnet.api.v1.control_pb2 import CreateServiceRequest, UpdateServiceRequest
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.store.state import State
from swarmnet.manager.control.specs.releases import check_restrictions

_REQUESTS: Final[dict[str, type[CreateServiceRequest | UpdateServiceRequest]]] = {
    "CreateService": CreateServiceRequest,
    "UpdateService": UpdateServiceRequest,
}


def check_forwardable(state: State, method: str, request: bytes) -> None:
    """Raise FailedPrecondition for a restriction that an older leader would store and never enforce."""
    if method in _REQUESTS and not is_enabled(state, Feature.EGRESS_RULES):
        with suppress(DecodeError):  # the leader refuses the request
            check_restrictions(state, _REQUESTS[method].FromString(request).spec)
