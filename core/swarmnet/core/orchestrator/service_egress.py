"""The egress mode and rules in a service's spec. core/network/rules/egress_policy.py defines the rules."""

from collections.abc import Iterable

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.access import Access, access_of
from swarmnet.core.network.rules import egress_policy
from swarmnet.core.network.rules.policy import Mode


def mode_of(spec: types.ServiceSpec) -> Mode:
    """Return a service's egress mode. Raise InvalidArgument for an unknown one."""
    if spec.egress_policy:
        return egress_policy.parse_mode(spec.egress_policy)
    return Mode.ENFORCE if spec.allow_to else Mode.OFF


def access_of_service(spec: types.ServiceSpec, networks: Iterable[types.Network]) -> Access:
    """Return what the tasks of a service on these networks may send and receive."""
    return access_of(networks, mode_of(spec), spec.allow_to)


def normalize(spec: types.ServiceSpec) -> None:
    """Put a spec's destinations in canonical form. Raise InvalidArgument for an invalid mode or rule."""
    mode_of(spec)
    egress_policy.normalize_rules(spec.allow_to)
