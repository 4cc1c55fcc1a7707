"""What a rollback brings back: held against the swarm as it is now, before any task is touched.

Secrets, configs and networks that are removed are lost for good. So they are held while an update may still
be rolled back (`updates.specs_held`). After that, whoever replaced a secret may remove the old one, and a
rollback that needs it is refused here. Ports are never held: another service may take one that is given up.
"""

from __future__ import annotations

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, SwarmnetError
from swarmnet.core.store.state import Transaction
from swarmnet.manager.control.specs.ports import settle_ports
from swarmnet.manager.control.specs.sent_specs import note_service, sent_form
from swarmnet.manager.control.specs.service_spec import check_image


def settle_return(transaction: Transaction, service: types.Service, now: float) -> None:
    """Have the service's previous spec fit the swarm. FailedPrecondition says why it cannot come back."""
    spec, name = types.ServiceSpec(), service.spec.name
    spec.CopyFrom(service.previous_spec)
    try:
        if spec.image != service.spec.image:
            check_image(spec.image, transaction.scan(types.Node))
        for secret in spec.secrets:
            _find(transaction, types.Secret, secret, "secret")
        for config in spec.configs:
            _find(transaction, types.Config, config, "config")
        _check_networks(transaction, spec)
        settle_ports(transaction, service.meta.id, spec, now)
        if spec.HasField("sent"):
            note_service(transaction, spec, sent_form(service.previous_spec))
        service.previous_spec.CopyFrom(spec)
    except SwarmnetError as error:
        raise FailedPrecondition(
            f"service {name} cannot go back to what it was: {error.message}",
            hint="Put that right and try again, or say what the service is to be instead: "
            f"`swarmnet service update {name}` with its options.",
        ) from error


def _find(
    transaction: Transaction,
    kind: type[types.Secret | types.Config],
    reference: types.FileReference,
    what: str,
) -> None:
    """Have the reference name an object that exists. One that was removed and made again has the same name,
    by which people refer to it, and another id."""
    named = (each.meta.id for each in transaction.named(kind, reference.name))
    id_ = reference.id if transaction.get(kind, reference.id) is not None else next(named, "")
    if transaction.get(kind, id_) is None:
        raise FailedPrecondition(f"{what} {reference.name} was removed")
    reference.id = id_


def _check_networks(transaction: Transaction, spec: types.ServiceSpec) -> None:
    if any(port.mode == types.PUBLISH_MODE_INGRESS for port in spec.endpoint.ports):
        del spec.networks[
            -1:
        ]  # the routing mesh's, which may be another one by now: settle_ports puts it there
    for network_id in spec.networks:
        if transaction.get(types.Network, network_id) is None:
            raise FailedPrecondition(f"network {network_id} was removed")
