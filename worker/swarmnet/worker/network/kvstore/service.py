"""The API of a store-mode worker: networks, keys and endpoints."""

import asyncio
import secrets
import shlex
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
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
from swarmnet.core.network.addressing.networks import is_as_requested, is_encrypted
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.kvstore import changes
from swarmnet.core.network.kvstore.claims import claimant
from swarmnet.core.network.kvstore.records import ENDPOINTS, KEYS, is_container, is_retained, name_of
from swarmnet.core.network.kvstore.sealing import read_scope
from swarmnet.core.store.calls import reused
from swarmnet.worker.network.kvstore.keyring import Keyring
from swarmnet.worker.network.kvstore.local_endpoints import RECALL_S, LocalEndpoints
from swarmnet.worker.network.kvstore.reaper import free_endpoint, free_host
from swarmnet.worker.network.kvstore.registry import Registry

_REPORT_S: Final = 1.0
"""The time for a host to report that a container has stopped, as just before `network rm` in a script."""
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
        except Unavailable, OutcomeUnknown:  # the network may exist, so keep its keys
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
        try:
            # Before the mark, which makes hosts give up the addresses of their stopped containers.
            await self._wait_until_none(network, self._is_in_use, _REPORT_S)
            await self._registry.change_networks(
                lambda found: changes.with_leaving_mark(found, network, leaving=True)
            )
            await self._wait_until_none(network, lambda _: True, RECALL_S)
        except FailedPrecondition:
            await self._registry.change_networks(
                lambda found: changes.with_leaving_mark(found, network, leaving=False)
            )
            raise
        await self._registry.change_networks(lambda found: changes.without_network(found, network))
        await self._keyring.drop(network.meta.id)
        return control.RemoveResponse(id=network.meta.id)

    async def _wait_until_none(
        self, network: types.Network, is_obstacle: Callable[[shared.SharedEndpoint], bool], timeout_s: float
    ) -> None:
        """Raise InUse if one of the network's endpoints is still an obstacle after that time."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while True:
            changed = self._registry.changed
            obstacles = list(filter(is_obstacle, await self._endpoints(network)))
            if not obstacles or loop.time() >= deadline:
                return changes.check_empty(network, obstacles)
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await changed.wait()

    def _is_in_use(self, endpoint: shared.SharedEndpoint) -> bool:
        return not (is_retained(endpoint) and self._registry.cache.is_present(endpoint.task.node_id))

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
            scope.meta.version = cache.version_of(KEYS + network_id)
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
        endpoint = changes.find_endpoint(
            await self._endpoints(network), network, request.name, self._registry.host_id
        )
        holder, name = claimant(endpoint), name_of(endpoint)
        host = self._registry.cache.host_of(holder.host_id)
        where = host.hostname if host is not None else holder.host_id
        is_own = holder.host_id == self._registry.host_id
        is_heard = is_own or self._registry.cache.is_present(holder.host_id)
        current = self._local.by_id.get(holder.endpoint_id, endpoint)
        if is_heard and is_container(current) and not is_retained(current):
            raise FailedPrecondition(
                f"{name} on host {where} was connected to network {network.name} by its container runtime",
                hint="Stop it, or disconnect it there: "
                f"`docker network disconnect {network.name} {shlex.quote(name)}`.",
            )
        if is_own:
            self._local.end(holder.endpoint_id)
        elif is_heard:
            raise FailedPrecondition(
                f"{name} runs on host {where}", hint="Run the same command on that host."
            )
        elif not request.force:
            raise FailedPrecondition(
                f"{name} is on host {where}, which is silent and may still use its address",
                hint="Release the address with --force, but only if the host will not return with the "
                "endpoint running.",
            )
        else:
            await free_endpoint(self._registry, holder)
        return local.DisconnectResponse()

    async def remove_host(self, host_id: str) -> None:
        """Remove a silent host, and free its addresses. Raise FailedPrecondition if it is not silent."""
        if (host := self._registry.cache.host_of(host_id)) is not None:
            await free_host(self._registry, host)

    async def _endpoints(self, network: types.Network) -> list[shared.SharedEndpoint]:
        """Read the network's endpoints from the store."""
        records = await self._registry.records(f"{ENDPOINTS}{network.meta.id}/")
        return [each for each in records.values() if isinstance(each, shared.SharedEndpoint)]


def network_rpcs(service: Callable[[], StoreModeService]) -> grpc.GenericRpcHandler:
    """Return a handler that serves the control API's network and key RPCs, and passes on all others."""
    return grpc.method_handlers_generic_handler(
        _SERVICE,
        {
            "CreateNetwork": unary_rpc(control.CreateNetworkRequest, lambda r: service().create_network(r)),
            "ListNetworks": unary_rpc(control.ListRequest, lambda r: service().list_networks(r)),
            "GetNetwork": unary_rpc(control.GetRequest, lambda r: service().get_network(r)),
            "ListKeys": unary_rpc(control.ListKeysRequest, lambda r: service().list_keys(r)),
            "RotateKeys": unary_rpc(control.RotateKeysRequest, lambda r: service().rotate_keys(r)),
            "Watch": _stream(control.WatchRequest, lambda r: service().watch(r)),
            "RemoveNetwork": unary_rpc(control.GetRequest, lambda r: service().remove_network(r)),
            "UpdateNetwork": unary_rpc(control.UpdateNetworkRequest, lambda r: service().update_network(r)),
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


def unary_rpc(kind: type[Request], answer: Callable[[Request], Awaitable[Message]]) -> Any:
    async def handle(request: Request, context: object) -> Message:
        return await answer(request)

    return grpc.unary_unary_rpc_method_handler(
        handle,
        request_deserializer=kind.FromString,
        response_serializer=lambda each: each.SerializeToString(),
    )
