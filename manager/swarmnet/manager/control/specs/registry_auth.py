"""What the images of services are pulled with: kept like a secret, sent like one to nodes with a task, and in
no answer of the API."""

from __future__ import annotations

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.registries import registry_of
from swarmnet.core.store.calls import reused
from swarmnet.core.store.state import Transaction
from swarmnet.manager.control.noun import new_id


def keep_credentials(
    transaction: Transaction,
    spec: types.ServiceSpec,
    before: types.ServiceSpec | None,
    request: control.CreateServiceRequest | control.UpdateServiceRequest,
) -> None:
    """Have the spec name what was given, or else what it had before, which no other registry is shown. What
    nobody names any more the reaper takes away."""
    known = before is not None and registry_of(before.image) == registry_of(spec.image)
    spec.registry_auth = before.registry_auth if before is not None and known else ""
    if not request.HasField("registry_auth"):
        return
    given = request.registry_auth.SerializeToString(deterministic=True)
    kept = transaction.peek(store.SecretData, spec.registry_auth)
    if kept is None or kept.data != given:
        spec.registry_auth = new_id()
        transaction.put(store.SecretData(meta=types.Meta(id=spec.registry_auth), data=given))


def check_same_credentials(
    transaction: Transaction,
    spec: types.ServiceSpec,
    request: control.CreateServiceRequest | control.UpdateServiceRequest,
    first_index: int,
) -> None:
    """Raise InvalidArgument if a retry has other credentials than its first try, which the call's digest does
    not show. `first_index` is 0 unless the request is a retry."""
    kept = transaction.peek(store.SecretData, spec.registry_auth)
    if not first_index or not request.HasField("registry_auth") or kept is None:
        return
    unchanged_since = kept.meta.version <= first_index
    if unchanged_since and types.RegistryAuth.FromString(kept.data) != request.registry_auth:
        raise reused(request.request_id)
