"""Overlay networks as they are asked for, and the numbers that follow from an index."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists, InvalidArgument, UnknownOption
from swarmnet.core.ids import check_name
from swarmnet.core.limits import (
    ENCRYPTED_PORT_FIRST,
    FIRST_VNI,
    MAX_TASK_MTU,
    MIN_TASK_MTU,
    MIN_TASK_MTU_V6,
    PLAIN_VXLAN_PORT,
)
from swarmnet.core.network import ipam
from swarmnet.core.network.addresses import check_subnets

ENCRYPTED: Final = "encrypted"
MTU: Final = "mtu"
OPEN_EGRESS: Final = "open-egress"
"""The option of networks whose tasks may reach link-local addresses and the swarm's own ports by their way
out."""
_DOCKERS_MTU: Final = "com.docker.network.driver.mtu"
_OPTIONS: Final = (ENCRYPTED, MTU, OPEN_EGRESS, _DOCKERS_MTU)
_YES_OR_NO: Final = {"": True, "true": True, "false": False}


def check_options(options: Mapping[str, str]) -> None:
    """UnknownOption for a key nothing here understands."""
    if unknown := sorted(set(options) - set(_OPTIONS)):
        raise UnknownOption(
            f"unknown option {unknown[0]} for an overlay network",
            hint=f"Known options: {', '.join(_OPTIONS)}.",
        )


def mtu_of(options: Mapping[str, str], *, ipv6: bool) -> int:
    """The MTU asked for, in bytes; 0 if none is. InvalidArgument for one that no network can have."""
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


def is_encrypted(options: Mapping[str, str], *, by_default: bool) -> bool:
    """Whether the options ask for encryption, or else `by_default`. InvalidArgument for a value that is
    neither yes nor no."""
    return _says(options, ENCRYPTED, "an encrypted network", "a plain one", default=by_default)


def has_open_egress(options: Mapping[str, str]) -> bool:
    """Whether the options ask for OPEN_EGRESS. InvalidArgument for a value that is neither yes nor no."""
    return _says(options, OPEN_EGRESS, "tasks that reach every address", "others", default=False)


def _says(options: Mapping[str, str], option: str, yes: str, no: str, *, default: bool) -> bool:
    if option not in options:
        return default
    if (value := options[option]) not in _YES_OR_NO:
        raise InvalidArgument(
            f"option {option} cannot be {value!r}",
            hint=f"Say `--opt {option}` or `--opt {option}=true` for {yes}, `--opt {option}=false` for {no}.",
        )
    return _YES_OR_NO[value]


def check_request(request: control.CreateNetworkRequest) -> None:
    """InvalidArgument for a request that no swarm could fulfil, whatever other networks it has."""
    check_name(request.name, "network")
    if request.driver not in ("", "overlay"):
        raise InvalidArgument(
            f"unknown network driver {request.driver}",
            hint="The one driver is overlay: `--driver overlay`.",
        )
    check_options(request.options)
    is_encrypted(request.options, by_default=False)
    has_open_egress(request.options)


def requested(
    request: control.CreateNetworkRequest,
    network_id: str,
    existing: Sequence[types.Network],
    *,
    encrypted: bool,
    scope: str,
) -> types.Network:
    """The network, without numbers, and without a subnet unless the request has some. AlreadyExists for a
    name in use, InvalidArgument for a subnet that overlaps another."""
    if any(each.name == request.name for each in existing):
        raise AlreadyExists(
            f"network with name {request.name} already exists",
            hint=f"Use another name, or remove it first: `swarmnet network rm {request.name}`.",
        )
    subnets = check_subnets(request.subnets, existing)
    ipam.apply(subnets, request.details)
    return types.Network(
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


def is_as_requested(network: types.Network, request: control.CreateNetworkRequest) -> bool:
    """Report whether this request may have created the network."""
    wanted = (request.name, request.internal, request.attachable, request.ingress)
    subnets = {each.cidr for each in network.subnets}
    return (
        (network.name, network.internal, network.attachable, network.ingress) == wanted
        and (dict(network.options), dict(network.labels)) == (dict(request.options), dict(request.labels))
        and all(each.cidr in subnets for each in check_subnets(request.subnets, ()))
    )


def give_numbers(network: types.Network, index: int) -> None:
    """Sets the network's index, and the VNI and port that follow from it."""
    network.index, network.vni = index, FIRST_VNI + index
    network.port = ENCRYPTED_PORT_FIRST + index if network.encrypted else PLAIN_VXLAN_PORT
