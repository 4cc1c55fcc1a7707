"""The API of a store-mode worker: networks, keys and endpoints."""

from __future__ import annotations

import secrets
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Any, Final, TypeVar

import grpc
from google.protobuf.message import Message

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import (
    Conflict,
    FailedPrecondition,
    InvalidArgument,
    OutcomeUnknown,
    SwarmnetError,
    Unavailable,
)
from swarmnet.core.ids import id_of_request
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.kvstore import changes
from swarmnet.core.network.kvstore.cache import KEYS
from swarmnet.core.network.kvstore.claims import ENDPOINTS, claims
from swarmnet.core.network.kvstore.sealing import read_scope
from swarmnet.core.network.networks import is_as_requested, is_encrypted
from swarmnet.core.store.calls import reused
from swarmnet.worker.network.kvstore.keyring import Keyring
from swarmnet.worker.network.kvstore.local_endpoints import LocalEndpoints, find_endpoint
from swarmnet.worker.network.kvstore.registry import Registry

_SERVICE: Final = "swarmnet.api.v1.Control"
Request = TypeVar("Request", bound=Message)


class StoreModeService:
    """Handles network, key and endpoint requests. Those that read the store raise Unavailable without it."""

    def __init__(
        self,
        registry: Registry,
        endpoints: LocalEndpoints,
        keyring: Keyring,
        no_encryption_reason: str,
        *,
        host_routes: Callable[[], list[str]],
    ) -> None:
        """Create the service. `no_encryption_reason` says why this host cannot encrypt; empty if it can."""
        self._registry, self._local, self._keyring = registry, endpoints, keyring
        self._host_routes = host_routes
        self._no_encryption_reason = no_encryption_reason

    async def create_network(self, request: control.CreateNetworkRequest) -> control.CreateNetworkResponse:
        changes.check(request, self._no_encryption_reason)
        network_id = id_of_request(request.request_id, secrets.token_bytes(16))
        underlay = [each.data_path_address for each in self._registry.cache.hosts.values()]
        routes = self._host_routes()

        existing: types.Network | None = None

        def add(stored: shared.SharedNetworks) -> shared.SharedNetworks | None:
            nonlocal existing
            existing = next((each for each in stored.networks if each.meta.id == network_id), None)
            if existing is None:
                return changes.with_network(stored, request, network_id, underlay, time.time(), routes=routes)
            if not is_as_requested(existing, request):
                raise reused(request.request_id)
            return None  # a retry of a request that succeeded

        encrypted = is_encrypted(request.options, by_default=False)
        if encrypted:
            await self._keyring.create_keys(network_id)
        try:
            await self._registry.change_networks(add)
        except (Unavailable, OutcomeUnknown):  # the network may exist, so keep its keys
            raise
        except SwarmnetError:
            if encrypted and not (existing is not None and existing.encrypted):
                await self._keyring.drop(network_id)
            raise
        return control.CreateNetworkResponse(id=network_id)

    async def list_networks(self, request: control.ListRequest) -> control.ListNetworksResponse:
        known = (await self._registry.networks()).networks
        named = [changes.find(known, ref, is_exact=request.exact) for ref in request.names]
        return control.ListNetworksResponse(networks=named or known)

    async def get_network(self, request: control.GetRequest) -> types.Network:
        return changes.find((await self._registry.networks()).networks, request.ref, is_exact=request.exact)

    async def update_network(self, request: control.UpdateNetworkRequest) -> types.Network:
        raise FailedPrecondition(
            f"cannot update network {request.ref}: a network in a cluster store cannot be encrypted or "
            "changed while it runs, because that needs a swarm's managers",
            hint="Create a new network with these options, and move the containers to it.",
        )

    async def remove_network(self, request: control.GetRequest) -> control.RemoveResponse:
        """Remove a network, first marking it so that no endpoint joins. Raise InUse and unmark it if it has
        any.
        """
        network = await self.get_network(request)
        if request.version not in (0, network.meta.version):
            raise Conflict(
                f"network {network.name} is at version {network.meta.version}, not {request.version}",
                hint="It was replaced. Read it again, then retry.",
            )
        await self._registry.change_networks(
            lambda found: changes.with_leaving_mark(found, network, leaving=True)
        )
        stored = await self._endpoints(network)
        try:
            changes.check_empty(network, {each.task.meta.id: each for each in stored})
        except FailedPrecondition:
            await self._registry.change_networks(
                lambda found: changes.with_leaving_mark(found, network, leaving=False)
            )
            raise
        await self._registry.change_networks(lambda found: changes.without_network(found, network))
        await self._keyring.drop(network.meta.id)
        return control.RemoveResponse(id=network.meta.id)

    async def list_keys(self, request: control.ListKeysRequest) -> control.ListKeysResponse:
        """Return the rotation status of each encrypted network, from the cache."""
        cache, answer = self._registry.cache, control.ListKeysResponse()
        names = {each.meta.id: each.name for each in cache.networks.networks}
        for network_id, scope in self._scopes().items():
            up, reports = self._keyring.holders(network_id)
            waiting = rotation.waiting_for(scope, up, reports)
            answer.keys.add(
                scope=scope, name=names.get(network_id, ""), entitled=sorted(up), waiting_for=sorted(waiting)
            )
        return answer

    async def rotate_keys(self, request: control.RotateKeysRequest) -> control.RotateKeysResponse:
        """Request a key rotation for one network, or for all encrypted networks."""
        known = (await self._registry.networks()).networks
        selected = [changes.find(known, request.ref)] if request.ref else known
        scopes = [each.meta.id for each in selected if each.encrypted]
        if not scopes:
            what = f"network {request.ref} is not" if request.ref else "no network is"
            raise FailedPrecondition(f"{what} encrypted", hint="There are no keys to rotate.")
        for each in scopes:
            await self._keyring.rotate(each)
        return control.RotateKeysResponse(scopes=scopes)

    async def watch(self, request: control.WatchRequest) -> AsyncGenerator[control.WatchEvent]:
        """Yield an event for each change of a key scope. Raise InvalidArgument for other kinds of object."""
        if set(request.kinds) - {control.OBJECT_KIND_KEY_SCOPE}:
            raise InvalidArgument(
                "only keys can be watched in a cluster store", hint="Watch only OBJECT_KIND_KEY_SCOPE."
            )
        known = self._scopes()
        yield control.WatchEvent()  # signals that the watch has started
        while True:
            changed, now = self._registry.changed, self._scopes()
            for network_id in known.keys() | now.keys():
                if (scope := now.get(network_id)) is None:
                    gone = types.KeyScope(meta=types.Meta(id=network_id))
                    yield control.WatchEvent(action=control.WatchEvent.REMOVED, key_scope=gone)
                elif scope != known.get(network_id):
                    yield control.WatchEvent(action=control.WatchEvent.UPDATED, key_scope=scope)
            known = now
            await changed.wait()

    def _scopes(self) -> dict[str, types.KeyScope]:
        """Return the key scopes by network id, with store versions by which clients can order them."""
        cache = self._registry.cache
        scopes = {network_id: read_scope(each) for network_id, each in cache.keys.items()}
        for network_id, scope in scopes.items():
            scope.meta.version = cache.rows[KEYS + network_id][1]
        return scopes

    async def list_endpoints(self, request: local.ListEndpointsRequest) -> local.ListEndpointsResponse:
        network = await self.get_network(control.GetRequest(ref=request.network))
        cache = self._registry.cache
        answer = local.ListEndpointsResponse()
        for endpoint in await self._endpoints(network):
            host = cache.host_of(endpoint.task.node_id)
            name = host.hostname if host is not None else ""
            present = cache.is_present(endpoint.task.node_id)
            answer.endpoints.add(endpoint=endpoint, hostname=name, present=present)
        return answer

    async def disconnect(self, request: local.DisconnectRequest) -> local.DisconnectResponse:
        network = await self.get_network(control.GetRequest(ref=request.network))
        endpoint = find_endpoint(await self._endpoints(network), network, request.name)
        host_id, endpoint_id = endpoint.task.node_id, endpoint.task.meta.id
        if host_id == self._registry.host_id:
            self._local.end(endpoint_id)
            return local.DisconnectResponse()
        host = self._registry.cache.host_of(host_id)
        where = host.hostname if host is not None else host_id
        if self._registry.cache.is_present(host_id):
            raise FailedPrecondition(
                f"{endpoint.name} runs on host {where}", hint="Run the same command on that host."
            )
        if not request.force:
            raise FailedPrecondition(
                f"{endpoint.name} is on host {where}, which is silent and may still use its address",
                hint="Its address is released after 10 minutes of silence, or immediately with --force. Use "
                "--force only if the host will not return with the endpoint running.",
            )
        for key in claims(endpoint):
            await self._registry.delete(key)
        return local.DisconnectResponse()

    async def _endpoints(self, network: types.Network) -> list[shared.SharedEndpoint]:
        """Read the network's endpoints from the store."""
        stored = await self._registry.read_prefix(f"{ENDPOINTS}{network.meta.id}/")
        return list(stored.endpoints.get(network.meta.id, {}).values())


def network_rpcs(service: Callable[[], StoreModeService]) -> grpc.GenericRpcHandler:
    """Return a handler that serves the control API's network and key RPCs, and passes on all others."""
    return grpc.method_handlers_generic_handler(
        _SERVICE,
        {
            "CreateNetwork": _rpc(control.CreateNetworkRequest, lambda r: service().create_network(r)),
            "ListNetworks": _rpc(control.ListRequest, lambda r: service().list_networks(r)),
            "GetNetwork": _rpc(control.GetRequest, lambda r: service().get_network(r)),
            "ListKeys": _rpc(control.ListKeysRequest, lambda r: service().list_keys(r)),
            "RotateKeys": _rpc(control.RotateKeysRequest, lambda r: service().rotate_keys(r)),
            "Watch": _stream(control.WatchRequest, lambda r: service().watch(r)),
            "RemoveNetwork": _rpc(control.GetRequest, lambda r: service().remove_network(r)),
            "UpdateNetwork": _rpc(control.UpdateNetworkRequest, lambda r: service().update_network(r)),
        },
    )


def _stream(kind: type[Request], answers: Callable[[Request], AsyncGenerator[Message]]) -> Any:
    async def handle(request: Request, context: object) -> AsyncGenerator[Message]:
        async with aclosing(answers(request)) as found:
            async for each in found:
                yield each

    return grpc.unary_stream_rpc_method_handler(
        handle,
        request_deserializer=kind.FromString,
        response_serializer=lambda each: each.SerializeToString(),
    )


def _rpc(kind: type[Request], answer: Callable[[Request], Awaitable[Message]]) -> Any:
    async def handle(request: Request, context: object) -> Message:
        return await answer(request)

    return grpc.unary_unary_rpc_method_handler(
        handle,
        request_deserializer=kind.FromString,
        response_serializer=lambda each: each.SerializeToString(),
    )
