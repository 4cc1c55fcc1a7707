"""The calls through which an operator sees a store-mode cluster. Only `remove_node` needs the store."""

import asyncio
import platform
from collections.abc import Iterator
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core import abilities
from swarmnet.core.errors import Conflict, FailedPrecondition, Unavailable
from swarmnet.core.network.kvstore import changes, overview
from swarmnet.core.network.kvstore.records import is_retained
from swarmnet.worker.cluster_store.store_member import StoreModeMember
from swarmnet.worker.session import node_queries
from swarmnet.worker.session.reachability import Reachability

_PING_AFTER_S: Final = 1.0
"""The delay that puts the pings inside the capture of a verification, like its own probes."""
_LISTED_RECORDS: Final = 100


class StoreOverview:
    """Describes the cluster from a member's cache. Create it before the member starts."""

    def __init__(self, member: StoreModeMember, url: str) -> None:
        self._member, self._registry, self._url = member, member.registry, url
        self._reachability = Reachability(member.datapath)
        member.datapath.on_applied = self._reachability.update

    async def status(self) -> local.StoreStatus:
        registry, is_connected = self._registry, self._is_following()
        keys = (await self._member.service.list_keys(control.ListKeysRequest())).keys
        if not is_connected:  # acknowledgements are in the presence entries, which are stale
            for view in keys:
                view.ClearField("waiting_for")
        cache, store_error = registry.cache, "" if is_connected else registry.last_error
        hints = self._member.hints()
        if cache.is_locked_out():
            refusal = registry.locked_out()
            store_error, hints[refusal.message] = refusal.message, refusal.hint
        older, keyless = overview.hosts_without_authentication(cache, registry.host_id)
        return local.StoreStatus(
            url=self._url,
            connected=is_connected,
            store_error=store_error,
            errors=[each for each in self._member.errors() if each != store_error],
            nodes=self._nodes(),
            addresses=overview.addresses_by_host(cache),
            keys=keys,
            key_errors=self._key_errors() if is_connected else (),
            authenticates=cache.authenticates or cache.is_locked_out(),
            older_host_ids=older,
            keyless_host_ids=keyless,
            unauthentic=sorted(cache.unauthentic)[:_LISTED_RECORDS],
            unauthentic_count=len(cache.unauthentic),
            hints={error: hint for error, hint in hints.items() if error and hint},
            locked_out=cache.is_locked_out(),
        )

    def _is_following(self) -> bool:
        """Report whether the cache is current. Without the key, it takes every host for silent."""
        return self._registry.connected.is_set() and not self._registry.cache.is_locked_out()

    async def list_nodes(self, request: control.ListNodesRequest) -> control.ListNodesResponse:
        views = self._nodes()
        named = {overview.find_node(views, ref, is_exact=request.exact).node.meta.id for ref in request.names}
        wanted = [each for each in views if not named or each.node.meta.id in named]
        rest = [each for each in wanted if each.node.meta.id > request.page_token]
        page = rest[: request.page_size or None]
        token = page[-1].node.meta.id if len(page) < len(rest) else ""
        return control.ListNodesResponse(nodes=page, next_page_token=token)

    async def get_node(self, request: control.GetRequest) -> control.NodeView:
        return overview.find_node(self._nodes(), request.ref, is_exact=request.exact)

    async def remove_node(self, request: control.RemoveNodeRequest) -> control.RemoveNodeResponse:
        """Remove a silent host, and free its addresses and names."""
        view = overview.find_node(self._nodes(), request.ref, is_exact=request.exact)
        if request.version:
            raise Conflict("the hosts of a cluster store have no versions", hint="Omit the version.")
        if not self._registry.connected.is_set():
            raise Unavailable(
                f"cannot remove node {request.ref}: this host has no connection to the cluster store",
                hint="Run `swarmnet status` for the cause.",
            )
        overview.check_removable(view)
        await self._member.service.remove_host(view.node.meta.id)
        return control.RemoveNodeResponse(id=view.node.meta.id)

    async def verify(self, request: control.VerifyEncryptionRequest) -> control.VerifyEncryptionResponse:
        """Verify this host's tunnels on a network.

        Nothing can ask a peer for its counts. Instead its containers are pinged during the capture: a reply
        shows that the peer decrypts, and gives this host packets to decrypt.
        """
        network = self._find_verifiable(request.network)
        pings = asyncio.create_task(self._ping_peers(network.meta.id))
        try:
            probes = await node_queries.verify(self._member.datapath, network.meta.id)
            answered = {each.peer_node_id: each.answered for each in (await pings).reaches}
        except OSError as error:
            raise FailedPrecondition(
                f"cannot verify network {network.name}: {error}", hint="Run `swarmnet doctor` on this host."
            ) from None
        finally:
            pings.cancel()
        return control.VerifyEncryptionResponse(
            nodes=[overview.with_answers(probes, answered, self._nodes())]
        )

    def _find_verifiable(self, ref: str) -> types.Network:
        """Return an encrypted network that this host shares with another one, or raise an error."""
        cache = self._registry.cache
        network = changes.find(cache.networks.networks, ref)
        if not network.encrypted:
            raise FailedPrecondition(
                f"network {network.name} is not encrypted",
                hint="Create a network with --opt encrypted, and move the containers to it.",
            )
        endpoints = cache.endpoints.get(network.meta.id, {}).values()
        hosts = {each.task.node_id for each in endpoints if not is_retained(each)}
        if self._registry.host_id not in hosts or len(hosts) < 2:
            raise FailedPrecondition(
                f"cannot verify network {network.name}: it needs running containers on this host and another",
                hint=f"In store mode, each host verifies its own tunnels. `swarmnet network inspect "
                f"{network.name}` lists the hosts.",
            )
        return network

    async def _ping_peers(self, network_id: str) -> health.NodeReach:
        await asyncio.sleep(_PING_AFTER_S)
        return await self._reachability.test([network_id])

    def _nodes(self) -> list[control.NodeView]:
        runtime = self._member.runtime
        capabilities = types.NodeCapabilities(
            kernel=platform.release(),
            architecture=platform.machine(),
            conditions=runtime.conditions.current,
            routes=runtime.underlay.routes,
            disk_low=runtime.health.warning,
        )
        abilities.report(runtime.abilities.table, capabilities)
        cache, is_connected = self._registry.cache, self._is_following()
        return overview.node_views(cache, self._member.presence.host, capabilities, is_connected=is_connected)

    def _key_errors(self) -> Iterator[local.HostKeyError]:
        cache = self._registry.cache
        names = {each.meta.id: each.name for each in cache.networks.networks}
        for host in cache.present.values():
            for report in host.scopes:
                if report.error and report.scope in names:
                    yield local.HostKeyError(
                        host_id=host.host_id, network=names[report.scope], error=report.error
                    )
