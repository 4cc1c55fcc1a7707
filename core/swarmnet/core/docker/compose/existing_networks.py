"""Comparison of a stack file's networks with those that exist already, most of whose settings are fixed."""

import shlex
from collections.abc import Iterator
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.addressing.networks import (
    ENCRYPTED,
    build_network,
    has_open_egress,
    is_encrypted,
    lanes_of,
)
from swarmnet.core.network.changes.encrypting import needs_esp
from swarmnet.core.network.faults.beside_docker import IMPORTED_LABEL
from swarmnet.core.network.rules import policy

_PROTECTIONS: Final = {"internal": True, "open-egress": False}
"""The network settings that affect security, each with its safer value."""


def compare_network(
    request: control.CreateNetworkRequest,
    network: types.Network,
    stack: str,
    *,
    encrypts_by_default: bool = False,
) -> Iterator[str]:
    """Yield a warning for each setting in which an existing network differs from its definition.

    Raise FailedPrecondition if only the definition is internal or without open egress. If only the definition
    is encrypted, the caller must encrypt the network.
    """
    encrypted = needs_esp(network) and is_encrypted(request.options, by_default=True)
    wanted = _settings(build_network(request, "", (), encrypted=encrypted, scope="swarm"))
    for key, actual in _settings(network).items():
        if wanted[key] == actual or (key == "ipam" and not request.subnets):
            continue
        if key == "mtu":
            update = f"swarmnet network update --mtu {shlex.quote(str(wanted[key]))} {network.name}"
            yield f"network {network.name} exists and differs from the file in `mtu`; run `{update}`"
            continue
        difference = (
            f"network {network.name} exists and differs from the file in `{key}`, which cannot change"
        )
        if wanted[key] is _PROTECTIONS.get(key):
            raise FailedPrecondition(
                difference,
                hint="Give the network a new `name` in the file, which moves the services to a new network. "
                f"Or run `swarmnet stack rm {shlex.quote(stack)}` first.",
            )
        if key == ENCRYPTED:
            difference += " back: the network stays encrypted"
        yield f"{difference}; give it a new `name` to replace it"
    if needs_esp(network) and ENCRYPTED not in request.options and not encrypts_by_default:
        yield (
            f"network {network.name} stays encrypted, but the file would create it unencrypted; "
            'add `encrypted: "true"` to its `driver_opts`'
        )
    if policy.OPTION not in request.options and (mode := policy.mode_of(network.options)) != policy.Mode.OFF:
        yield f"network {network.name} keeps its policy ({mode}), because the file sets none"


def _settings(network: types.Network) -> dict[str, object]:
    return {
        "encrypted": needs_esp(network),
        "internal": network.internal,
        "open-egress": has_open_egress(network.options),
        "attachable": network.attachable,
        "mtu": network.mtu,
        "lanes": lanes_of(network.options),
        "ipam": {each.cidr: each for each in network.subnets},
        "labels": {key: value for key, value in network.labels.items() if key != IMPORTED_LABEL},
    }
