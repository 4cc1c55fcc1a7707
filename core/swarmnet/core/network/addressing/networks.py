"""Validation of requests for overlay networks, and the VNI and port that follow from a network's index."""

from collections.abc import Mapping, Sequence
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists, InvalidArgument, UnknownOption
from swarmnet.core.ids import check_name
from swarmnet.core.limits import (
    ENCRYPTED_PORT_FIRST,
    FIRST_VNI,
    MAX_LANES,
    MAX_TASK_MTU,
    MIN_TASK_MTU,
    MIN_TASK_MTU_V6,
    PLAIN_VXLAN_PORT,
)
from swarmnet.core.network.addressing import ipam
from swarmnet.core.network.addressing.addresses import check_subnets
from swarmnet.core.network.rules import policy

ENCRYPTED: Final = "encrypted"
LANES: Final = "lanes"
MTU: Final = "mtu"
OPEN_EGRESS: Final = "open-egress"
"""The option that lets a network's tasks reach link-local addresses and the swarm's own ports by egress."""
_DOCKERS_MTU: Final = "com.docker.network.driver.mtu"
MTU_OPTIONS: Final = (MTU, _DOCKERS_MTU)
_OPTIONS: Final = (ENCRYPTED, LANES, MTU, OPEN_EGRESS, policy.OPTION, policy.RULES_OPTION, _DOCKERS_MTU)
_BOOLEANS: Final = {"": True, "true": True, "false": False}


def check_options(options: Mapping[str, str]) -> None:
    """Raise UnknownOption for an unsupported driver option."""
    if unknown := sorted(set(options) - set(_OPTIONS)):
        raise UnknownOption(
            f"unknown option {unknown[0]} for an overlay network",
            hint=f"Known options: {', '.join(_OPTIONS)}.",
        )


def mtu_of(options: Mapping[str, str], *, ipv6: bool) -> int:
    """Return the requested MTU in bytes, or 0 if none is set. Raise InvalidArgument if it is out of range."""
    text = options.get(MTU, options.get(_DOCKERS_MTU, ""))
    smallest = MIN_TASK_MTU_V6 if ipv6 else MIN_TASK_MTU
    if MTU not in options and _DOCKERS_MTU not in options:
        return 0
    if not (text.isascii() and text.isdecimal() and smallest <= int(text) <= MAX_TASK_MTU):
        raise InvalidArgument(
            f"option {MTU} cannot be {text!r}",
            hint=f"Give a number of bytes from {smallest} to {MAX_TASK_MTU}, for example --opt mtu=1400.",
        )
    return int(text)


def set_mtu(network: types.Network, mtu: int) -> None:
    """Set a network's MTU and its option, or with 0 remove both. Raise InvalidArgument if out of range."""
    smallest = MIN_TASK_MTU_V6 if any(":" in each.cidr for each in network.subnets) else MIN_TASK_MTU
    if mtu and not smallest <= mtu <= MAX_TASK_MTU:
        kind = "network" if smallest == MIN_TASK_MTU else "IPv6 network"
        raise InvalidArgument(
            f"the MTU of {kind} {network.name} cannot be {mtu}",
            hint=f"Give a number of bytes from {smallest} to {MAX_TASK_MTU}, or 0 for an automatic MTU.",
        )
    network.mtu = mtu
    for option in [each for each in MTU_OPTIONS if each in network.options] or [MTU]:
        if mtu:
            network.options[option] = str(mtu)
        elif option in network.options:
            del network.options[option]


def is_encrypted(options: Mapping[str, str], *, by_default: bool) -> bool:
    """Report whether the options request encryption; `by_default` applies if they do not mention it.

    Raise InvalidArgument for a value that is not a boolean.
    """
    if options.get(ENCRYPTED, "").lower() in ("true", "yes", "on", "1"):  # docker encrypts even for "no"
        return True
    return _parse_flag(options, ENCRYPTED, "an encrypted network", "a plain one", default=by_default)


def lanes_of(options: Mapping[str, str]) -> int:
    """Return the number of lanes that the options request, or 0. Raise InvalidArgument for another value.

    >>> lanes_of({}), lanes_of({"lanes": "1"}), lanes_of({"lanes": "8"})
    (0, 0, 8)
    """
    choices = [str(1 << each) for each in range(1, MAX_LANES.bit_length())]
    if (text := options.get(LANES, "0")) not in ("0", "1", *choices):
        raise InvalidArgument(
            f"option {LANES} cannot be {text!r}",
            hint=f"Give one of {', '.join(choices)}, for example --opt {LANES}=8.",
        )
    return int(text) if text in choices else 0


def has_open_egress(options: Mapping[str, str]) -> bool:
    """Report whether the options set OPEN_EGRESS. Raise InvalidArgument for a value that is not a boolean."""
    return _parse_flag(options, OPEN_EGRESS, "tasks that reach every address", "others", default=False)


def _parse_flag(options: Mapping[str, str], option: str, yes: str, no: str, *, default: bool) -> bool:
    if option not in options:
        return default
    if (value := options[option]) not in _BOOLEANS:
        raise InvalidArgument(
            f"option {option} cannot be {value!r}",
            hint=f"Use `--opt {option}` or `--opt {option}=true` for {yes}, `--opt {option}=false` for {no}.",
        )
    return _BOOLEANS[value]


def check_request(request: control.CreateNetworkRequest) -> None:
    """Raise InvalidArgument for a request that is invalid regardless of the swarm's other networks."""
    check_name(request.name, "network")
    if request.driver not in ("", "overlay"):
        raise InvalidArgument(
            f"unknown network driver {request.driver}",
            hint="Use `--driver overlay`, the only driver.",
        )
    check_options(request.options)
    is_encrypted(request.options, by_default=False)
    has_open_egress(request.options)
    lanes_of(request.options)
    policy.mode_of(request.options)


def check_lanes_apply(network: types.Network) -> None:
    """Raise InvalidArgument for lanes on a network that is unencrypted, or in a cluster store."""
    if lanes_of(network.options) and network.scope != "swarm":
        raise InvalidArgument(
            "a network in a cluster store cannot have lanes", hint=f"Omit the option {LANES}, or use a swarm."
        )
    if lanes_of(network.options) and not network.encrypted:
        raise InvalidArgument(
            f"network {network.name} is not encrypted, and only encrypted traffic needs lanes",
            hint=f"Add `--opt {ENCRYPTED}`, or omit the option {LANES}.",
        )


def check_policy_applies(network: types.Network) -> None:
    """Raise InvalidArgument for a policy or allow-from rules on an ingress or cluster store network.

    Also raise it for rules that are malformed, name a network, or are on a network that is not attachable.
    """
    rules = policy.attached_rules(network)
    if rules and not network.attachable:
        raise InvalidArgument(
            f"network {network.name} is not attachable, and a network's rules are for attached containers",
            hint="Give the rules to a service: `swarmnet service update --allow-from-add`.",
        )
    if any(each.network for each in rules):
        raise InvalidArgument("a network's rule cannot name a network", hint="Omit @NETWORK.")
    if policy.mode_of(network.options) is policy.Mode.OFF and not rules:
        return
    if network.ingress:
        raise InvalidArgument(
            "the ingress network cannot have a policy: it already admits only published ports",
            hint="Set a policy on the services' other networks.",
        )
    if network.scope != "swarm":
        raise InvalidArgument(
            "a network in a cluster store cannot have a policy, because rules name services",
            hint=f"Omit the option {policy.OPTION}, or use a swarm.",
        )


def build_network(
    request: control.CreateNetworkRequest,
    network_id: str,
    existing: Sequence[types.Network],
    *,
    encrypted: bool,
    scope: str,
) -> types.Network:
    """Build the requested network. Its index, VNI, port and default subnet are allocated later.

    Raise AlreadyExists for a name in use, and InvalidArgument for a subnet that overlaps another.
    """
    if any(each.name == request.name for each in existing):
        raise AlreadyExists(
            f"network with name {request.name} already exists",
            hint=f"Use another name, or remove it first: `swarmnet network rm {request.name}`.",
        )
    subnets = check_subnets(request.subnets, existing)
    ipam.apply(subnets, request.details)
    network = types.Network(
        meta=types.Meta(id=network_id),
        name=request.name,
        driver="overlay",
        encrypted=encrypted,
        subnets=subnets,
        mtu=mtu_of(request.options, ipv6=any(":" in each.cidr for each in subnets)),
        options=request.options,
        labels=request.labels,
        internal=request.internal,
        ingress=request.ingress,
        attachable=request.attachable,
        scope=scope,
    )
    check_policy_applies(network)
    return network


def is_as_requested(network: types.Network, request: control.CreateNetworkRequest) -> bool:
    """Report whether an existing network matches a create request, so that the request may be a retry."""
    wanted = (request.name, request.internal, request.attachable, request.ingress)
    subnets = {each.cidr for each in network.subnets}
    return (
        (network.name, network.internal, network.attachable, network.ingress) == wanted
        and (dict(network.options), dict(network.labels)) == (dict(request.options), dict(request.labels))
        and all(each.cidr in subnets for each in check_subnets(request.subnets, ()))
    )


def set_index(network: types.Network, index: int, data_path_port: int = 0) -> None:
    """Set the network's index, and the VNI and UDP port that follow from it."""
    network.index, network.vni = index, FIRST_VNI + index
    network.port = encrypted_port(network) if network.encrypted else data_path_port or PLAIN_VXLAN_PORT


def encrypted_port(network: types.Network) -> int:
    """Return the UDP port of the VXLAN packets within a network's ESP."""
    return ENCRYPTED_PORT_FIRST + network.index
