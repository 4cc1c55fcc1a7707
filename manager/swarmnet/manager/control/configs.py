"""RPCs for configs: small named blobs with immutable data and replaceable labels."""

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists, InvalidArgument
from swarmnet.core.ids import check_name
from swarmnet.core.limits import MAX_CONFIG_BYTES
from swarmnet.core.store.calls import call_of
from swarmnet.core.store.state import Transaction
from swarmnet.manager.control.context import HandlerGroup, check_version
from swarmnet.manager.specs import lookup
from swarmnet.manager.specs.references import check_unused, file_ids
from swarmnet.manager.specs.templates import check_template


class ConfigHandlers(HandlerGroup):
    """The config RPCs. Writes may start on stale state: see `WITHOUT_BARRIER` in server/authorizer.py."""

    async def CreateConfig(
        self, request: control.CreateConfigRequest, context: object
    ) -> control.CreateConfigResponse:
        check_name(request.name, "config")
        if not 0 < len(request.data) <= MAX_CONFIG_BYTES:
            raise InvalidArgument(
                f"config data must be 1 to {MAX_CONFIG_BYTES} bytes long, not {len(request.data)}",
                hint="Put larger data in the image, or split it into several configs.",
            )
        check_template(request.template_driver, request.data)
        call = call_of(request)

        def decide(transaction: Transaction) -> control.CreateConfigResponse:
            config_id, exists = self._find_created(transaction, call, types.Config)
            if exists:
                return control.CreateConfigResponse(id=config_id)
            if transaction.with_name(types.Config, request.name):
                raise AlreadyExists(
                    f"config {request.name} already exists",
                    hint=f"Use another name, or remove it first: `swarmnet config rm {request.name}`.",
                )
            meta = types.Meta(id=config_id)
            transaction.put(
                types.Config(
                    meta=meta,
                    name=request.name,
                    labels=request.labels,
                    data=request.data,
                    template_driver=request.template_driver,
                )
            )
            return control.CreateConfigResponse(id=config_id)

        return (await self._store.transact_unconfirmed(decide, call))[0]

    async def UpdateConfig(
        self, request: control.UpdateConfigRequest, context: object
    ) -> control.UpdateConfigResponse:
        call, ref = call_of(request), lookup.ref_of(request)

        def decide(transaction: Transaction) -> control.UpdateConfigResponse:
            if first := self._first_result(call, types.Config, lambda state: lookup.config(state, ref)):
                return control.UpdateConfigResponse(id=first.meta.id, version=first.meta.version)
            config = lookup.config(transaction, ref)
            check_version(config, request.version, f"config {config.name}")
            changed = transaction.edit(config)
            changed.ClearField("labels")
            changed.labels.MergeFrom(request.labels)
            transaction.put(changed)
            return control.UpdateConfigResponse(id=config.meta.id)

        response, index = await self._store.transact_unconfirmed(decide, call)
        response.version = index or response.version
        return response

    async def ListConfigs(self, request: control.ListRequest, context: object) -> control.ListConfigsResponse:
        def describe(config: types.Config) -> control.ListConfigsResponse:
            summary = types.Config(
                meta=config.meta,
                name=config.name,
                labels=config.labels,
                template_driver=config.template_driver,
            )
            return control.ListConfigsResponse(configs=[summary])

        return await self._list(request, types.Config, lookup.config, control.ListConfigsResponse, describe)

    async def GetConfig(self, request: control.GetRequest, context: object) -> types.Config:
        return lookup.config(self._store.state, lookup.ref_of(request))

    async def RemoveConfig(self, request: control.GetRequest, context: object) -> control.RemoveResponse:
        def decide(transaction: Transaction) -> control.RemoveResponse:
            config = lookup.config(transaction, lookup.ref_of(request))
            check_version(config, request.version, f"config {config.name}")
            check_unused(transaction, config, "config", lambda spec: file_ids(spec.configs))
            transaction.remove(config)
            return control.RemoveResponse(id=config.meta.id)

        return (await self._store.transact_unconfirmed(decide))[0]
