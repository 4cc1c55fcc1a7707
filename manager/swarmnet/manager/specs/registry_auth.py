"""Registry credentials of services. Like secrets, they go only to nodes with a task; no RPC returns them."""

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.registries import registry_of
from swarmnet.core.store.calls import reused
from swarmnet.core.store.state import Transaction
from swarmnet.manager.ids import new_id


def store_credentials(
    transaction: Transaction,
    spec: types.ServiceSpec,
    before: types.ServiceSpec | None,
    request: control.CreateServiceRequest | control.UpdateServiceRequest,
) -> None:
    """Store the request's registry credentials, if any, and make `spec` refer to them.

    Without new credentials, the previous ones are kept unless the image's registry changed. The reaper
    deletes credentials that no spec refers to.
    """
    same_registry = before is not None and registry_of(before.image) == registry_of(spec.image)
    spec.registry_auth = before.registry_auth if before is not None and same_registry else ""
    if not request.HasField("registry_auth"):
        return
    given = request.registry_auth.SerializeToString(deterministic=True)
    stored = transaction.peek(store.SecretData, spec.registry_auth)
    if stored is None or stored.data != given:
        spec.registry_auth = new_id()
        transaction.put(store.SecretData(meta=types.Meta(id=spec.registry_auth), data=given))


def check_same_credentials(
    transaction: Transaction,
    spec: types.ServiceSpec,
    request: control.CreateServiceRequest | control.UpdateServiceRequest,
    first_index: int,
) -> None:
    """Raise InvalidArgument if a retried request has other registry credentials than its first try.

    The request's digest does not cover them. `first_index` is the first try's Raft index; 0 if this is no
    retry.
    """
    stored = transaction.peek(store.SecretData, spec.registry_auth)
    if not first_index or not request.HasField("registry_auth") or stored is None:
        return
    unchanged_since = stored.meta.version <= first_index
    if unchanged_since and types.RegistryAuth.FromString(stored.data) != request.registry_auth:
        raise reused(request.request_id)
