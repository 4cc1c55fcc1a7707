"""The checks that a follower makes before it forwards a call to a leader that may run an older release."""

from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError

from swarmnet.api.v1.control_pb2 import CreateServiceRequest, UpdateServiceRequest
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.store.state import State
from swarmnet.manager.compat.releases import check_restrictions, require_feature
from swarmnet.manager.server.admission import RPCS
from swarmnet.manager.server.forward import CONTROL

_REQUESTS: Final[dict[str, type[CreateServiceRequest | UpdateServiceRequest]]] = {
    "CreateService": CreateServiceRequest,
    "UpdateService": UpdateServiceRequest,
}


def check_forwardable(state: State, method: str, request: bytes) -> None:
    """Raise FailedPrecondition for a restriction that an older leader would store and never enforce."""
    if method in _REQUESTS and not is_enabled(state, Feature.VOLUME_SUBPATHS):  # the newest restriction
        with suppress(DecodeError):  # the leader refuses the request
            check_restrictions(state, _REQUESTS[method].FromString(request).spec)
    if method == "UpdateServiceImage":  # an older leader's refusal would not say why
        require_feature(state, Feature.IMAGE_UPDATERS)
    if not is_enabled(state, Feature.EXACT_REQUESTS) and _asks_exactly(method, request):
        require_feature(state, Feature.EXACT_REQUESTS)


def _asks_exactly(method: str, request: bytes) -> bool:
    with suppress(DecodeError):
        decoded = RPCS[f"/{CONTROL}/{method}"].request.FromString(request)
        new = {"exact", "version"} if method in ("ScaleService", "RemoveNode") else {"exact"}
        return any(field.name in new for field, _ in decoded.ListFields())
    return False
