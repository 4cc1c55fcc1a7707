"""Refusal of the service options that a node of the previous release would store and never enforce."""

from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.control_pb2 import CreateServiceRequest, UpdateServiceRequest
from swarmnet.core.compat.features import Feature, is_enabled, require_feature
from swarmnet.core.store.state import State, Transaction

_REQUESTS: Final[dict[str, type[CreateServiceRequest | UpdateServiceRequest]]] = {
    "CreateService": CreateServiceRequest,
    "UpdateService": UpdateServiceRequest,
}


def check_restrictions(view: State | Transaction, spec: types.ServiceSpec) -> None:
    """Raise FailedPrecondition if a node would ignore an option that restricts the service's tasks."""
    if any(each.volume_subpath for each in spec.mounts):
        require_feature(view, Feature.VOLUME_SUBPATHS)


def check_forwardable(state: State, method: str, request: bytes) -> None:
    """Check a call's restrictions on a follower, because the leader may run the previous release."""
    if method in _REQUESTS and not is_enabled(state, Feature.VOLUME_SUBPATHS):  # the newest restriction
        with suppress(DecodeError):  # the leader refuses the request
            check_restrictions(state, _REQUESTS[method].FromString(request).spec)
