"""Secret RPCs. A secret's data goes only to the tasks that use it; no RPC returns it."""

from hmac import compare_digest

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists, InvalidArgument
from swarmnet.core.ids import check_name
from swarmnet.core.limits import MAX_SECRET_BYTES
from swarmnet.core.store.calls import call_of
from swarmnet.core.store.state import Transaction
from swarmnet.manager.control.context import HandlerGroup, check_version
from swarmnet.manager.specs import lookup
from swarmnet.manager.specs.references import check_unused, file_ids
from swarmnet.manager.specs.templates import check_template


class SecretHandlers(HandlerGroup):
    async def CreateSecret(
        self, request: control.CreateSecretRequest, context: object
    ) -> control.CreateSecretResponse:
        check_name(request.name, "secret")
        if not 0 < len(request.data) <= MAX_SECRET_BYTES:
            raise InvalidArgument(
                f"secret data must be 1 to {MAX_SECRET_BYTES} bytes long, not {len(request.data)}",
                hint="Put larger data in the image, encrypted, and store its key as the secret.",
            )
        check_template(request.template_driver, request.data)
        call = call_of(request)

        def decide(transaction: Transaction) -> control.CreateSecretResponse:
            def matches(secret: types.Secret) -> bool:
                same = (secret.name, secret.template_driver) == (request.name, request.template_driver)
                return same and _has_data(transaction, secret, request.data)

            secret_id, exists = self._find_created(transaction, call, types.Secret, matches)
            if exists:
                return control.CreateSecretResponse(id=secret_id)
            if transaction.with_name(types.Secret, request.name):
                raise AlreadyExists(
                    f"secret {request.name} already exists",
                    hint="Use another name, and switch services to the new secret: `swarmnet service update "
                    f"--secret-rm {request.name} --secret-add source=NEW,target={request.name} SERVICE`.",
                )
            meta = types.Meta(id=secret_id)
            transaction.put(
                types.Secret(
                    meta=meta,
                    name=request.name,
                    labels=request.labels,
                    template_driver=request.template_driver,
                )
            )
            transaction.put(store.SecretData(meta=meta, data=request.data))
            return control.CreateSecretResponse(id=secret_id)

        return await self._store.transact(decide, call)

    async def UpdateSecret(
        self, request: control.UpdateSecretRequest, context: object
    ) -> control.UpdateSecretResponse:
        call, ref = call_of(request), lookup.ref_of(request)

        def decide(transaction: Transaction) -> control.UpdateSecretResponse:
            first = self._first_result(call, types.Secret, lambda state: lookup.secret(state, ref))
            secret = first or transaction.edit(lookup.secret(transaction, ref))
            response = control.UpdateSecretResponse(id=secret.meta.id)
            if request.HasField("data") and transaction.peek(types.Secret, secret.meta.id):
                _check_data_unchanged(transaction, secret, request.data)
            if first is not None:
                response.version = first.meta.version
                return response
            check_version(secret, request.version, f"secret {secret.name}")
            secret.ClearField("labels")
            secret.labels.MergeFrom(request.labels)
            transaction.put(secret)
            return response

        response, index = await self._store.transact_at(decide, call)
        response.version = index or response.version
        return response

    async def ListSecrets(self, request: control.ListRequest, context: object) -> control.ListSecretsResponse:
        def describe(secret: types.Secret) -> control.ListSecretsResponse:
            return control.ListSecretsResponse(secrets=[secret])

        return await self._list(request, types.Secret, lookup.secret, control.ListSecretsResponse, describe)

    async def GetSecret(self, request: control.GetRequest, context: object) -> types.Secret:
        return lookup.secret(self._store.state, lookup.ref_of(request))

    async def RemoveSecret(self, request: control.GetRequest, context: object) -> control.RemoveResponse:
        def decide(transaction: Transaction) -> control.RemoveResponse:
            secret = lookup.secret(transaction, lookup.ref_of(request))
            check_version(secret, request.version, f"secret {secret.name}")
            check_unused(transaction, secret, "secret", lambda spec: file_ids(spec.secrets))
            transaction.remove(secret)
            if (data := transaction.get(store.SecretData, secret.meta.id)) is not None:
                transaction.remove(store.SecretData(meta=data.meta))
            return control.RemoveResponse(id=secret.meta.id)

        return await self._store.transact(decide)


def _has_data(transaction: Transaction, secret: types.Secret, data: bytes) -> bool:
    stored = transaction.peek(store.SecretData, secret.meta.id)
    return stored is not None and compare_digest(stored.data, data)


def _check_data_unchanged(transaction: Transaction, secret: types.Secret, data: bytes) -> None:
    if not _has_data(transaction, secret, data):
        raise InvalidArgument(
            "only updates to Labels are allowed",
            hint=f"To change the data, replace {secret.name} with a new secret.",
        )
