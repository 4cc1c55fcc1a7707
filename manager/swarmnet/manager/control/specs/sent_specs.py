"""Specs as clients sent them, given back beside those with the managers' defaults. The state has the
difference only."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.store.state import Transaction

_OWN: Final = ("sent", "as_given")
"""Fields that no client says by the spec itself."""
_NAMES: Final[Mapping[int, Any]] = {each.number: each.name for each in types.ServiceSpec.DESCRIPTOR.fields}


def note_service(transaction: Transaction, spec: types.ServiceSpec, sent: types.ServiceSpec) -> None:
    """Record in the completed spec how the client sent it. Skipped while there is a 0.1.0 manager, which
    would take the unknown fields for a change and replace all tasks at the next update."""
    if not is_enabled(transaction, Feature.SENT_SPECS):
        for name in _OWN:
            spec.ClearField(name)
        return
    said = _bare(sent)
    before, after = _fields(said), _fields(_bare(spec))
    changed = {each for each in before.keys() | after.keys() if before.get(each) != after.get(each)}
    for number in before.keys() - changed:
        said.ClearField(_NAMES[number])
    said.DiscardUnknownFields()  # the spec has them, too
    spec.sent.CopyFrom(types.SentFields(numbers=sorted(changed), values=said if changed else None))


def is_same(one: types.ServiceSpec, other: types.ServiceSpec) -> bool:
    """Whether two specs say the same, however they were sent."""
    alike = types.ServiceSpec()
    alike.CopyFrom(one)
    alike.ClearField("sent")
    if other.HasField("sent"):
        alike.sent.CopyFrom(other.sent)
    return alike == other


def tell_service(service: types.Service) -> None:
    """Puts into an answer what a client expects there, in place of what only the state needs."""
    if service.spec.HasField("sent"):
        service.sent_spec.CopyFrom(sent_form(service.spec))
    service.spec.ClearField("sent")
    if service.HasField("previous_spec"):
        service.previous_spec.ClearField("sent")


def sent_form(spec: types.ServiceSpec) -> types.ServiceSpec:
    """What the client sent, of a spec that knows it."""
    sent = _bare(spec)
    for number in spec.sent.numbers:
        if number in _NAMES:
            sent.ClearField(_NAMES[number])
    sent.MergeFrom(spec.sent.values)
    return sent


def _bare(spec: types.ServiceSpec) -> types.ServiceSpec:
    bare = types.ServiceSpec()
    bare.CopyFrom(spec)
    for name in _OWN:
        bare.ClearField(name)
    return bare


def _fields(spec: types.ServiceSpec) -> dict[int, Any]:
    return {field.number: value for field, value in spec.ListFields()}


def note_network(
    transaction: Transaction, network: types.Network, request: control.CreateNetworkRequest
) -> None:
    """Record the fields of the request that the network does not keep as sent. Skipped while there is a
    0.1.0 manager, which would return only these fields to clients."""
    if is_enabled(transaction, Feature.SENT_SPECS):
        sent = types.NetworkSpec(driver=request.driver, subnets=request.subnets, details=request.details)
        network.sent_spec.CopyFrom(sent)


def tell_network(network: types.Network) -> None:
    """Completes what a client sent, in an answer."""
    if network.HasField("sent_spec"):
        network.sent_spec.MergeFrom(
            types.NetworkSpec(
                name=network.name,
                options=network.options,
                labels=network.labels,
                internal=network.internal,
                attachable=network.attachable,
                ingress=network.ingress,
            )
        )
