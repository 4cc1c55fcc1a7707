"""Validation of a service's previous spec against the current swarm, before a rollback touches any task.

A removed secret, config or network cannot be recovered, so removal is refused while an update may still roll
back automatically (`updates.specs_held`). After that the object may be removed, and a rollback that needs it
is refused here. Published ports are never reserved: another service may take a released port. Fixed
addresses are reserved for as long as those objects.
"""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, SwarmnetError
from swarmnet.core.store.state import Transaction
from swarmnet.manager.specs.addresses import resolve_addresses
from swarmnet.manager.specs.ports import resolve_ports
from swarmnet.manager.specs.sent_specs import record_sent_service, sent_form
from swarmnet.manager.specs.service_spec import check_image


def prepare_rollback(transaction: Transaction, service: types.Service, now: float) -> None:
    """Update the object ids and ports in the service's previous spec so that it can be restored.

    Raise FailedPrecondition if the rollback is not possible.
    """
    spec, name = types.ServiceSpec(), service.spec.name
    spec.CopyFrom(service.previous_spec)
    try:
        if spec.image != service.spec.image and not spec.image_digest:
            check_image(spec.image, transaction.scan(types.Node))
        if spec.image == service.spec.image and spec.image_build not in ("", service.spec.image_build):
            raise FailedPrecondition(
                f"its previous build of image {spec.image} was replaced. Load that again, and deploy it"
            )
        for secret in spec.secrets:
            _resolve_reference(transaction, types.Secret, secret, "secret")
        for config in spec.configs:
            _resolve_reference(transaction, types.Config, config, "config")
        _check_networks(transaction, spec)
        resolve_addresses(transaction, spec, service)
        resolve_ports(transaction, service.meta.id, spec, now)
        if spec.HasField("sent"):
            record_sent_service(spec, sent_form(service.previous_spec))
        service.previous_spec.CopyFrom(spec)
    except SwarmnetError as error:
        raise FailedPrecondition(
            f"cannot roll back service {name}: {error.message}",
            hint=f"Fix that and try again, or set the desired options with `swarmnet service update {name}`.",
        ) from error


def _resolve_reference(
    transaction: Transaction,
    kind: type[types.Secret | types.Config],
    reference: types.FileReference,
    what: str,
) -> None:
    """Point a reference at an existing secret or config, or raise FailedPrecondition.

    An object that was removed and recreated has a new id, and is found by its name.
    """
    named = (each.meta.id for each in transaction.named(kind, reference.name))
    id_ = reference.id if transaction.get(kind, reference.id) is not None else next(named, "")
    if transaction.get(kind, id_) is None:
        raise FailedPrecondition(f"{what} {reference.name} was removed")
    reference.id = id_


def _check_networks(transaction: Transaction, spec: types.ServiceSpec) -> None:
    if any(port.mode == types.PUBLISH_MODE_INGRESS for port in spec.endpoint.ports):
        # Drop the ingress network, which may have been recreated. It is added again with the ports.
        del spec.networks[-1:]
    for network_id in spec.networks:
        if transaction.get(types.Network, network_id) is None:
            raise FailedPrecondition(f"network {network_id} was removed")
