"""RPCs for the cluster's settings, join tokens and root CA."""

import secrets
from datetime import UTC, datetime

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.calls import call_of
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import seconds
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.ca.roots import checked_root
from swarmnet.manager.ca.tokens import TOKEN_BYTES, token_of
from swarmnet.manager.cluster import root_rotation
from swarmnet.manager.control import cluster_settings
from swarmnet.manager.control.context import HandlerGroup, check_version
from swarmnet.manager.control.locking import change_lock


class ClusterHandlers(HandlerGroup):
    async def GetCluster(
        self, request: control.GetClusterRequest, context: object
    ) -> control.GetClusterResponse:
        return self._cluster_view(_cluster_of(self._store.state))

    async def UpdateCluster(
        self, request: control.UpdateClusterRequest, context: object
    ) -> control.GetClusterResponse:
        """Apply the settings that the request sets. If one is invalid, none changes."""
        cluster_settings.check_update(request)

        call = call_of(request)

        def decide(transaction: Transaction) -> types.Cluster:
            if first := self._first_result(call, types.Cluster, _cluster_of):
                return first
            cluster = transaction.edit(transaction.cluster())
            check_version(cluster, request.version, "the swarm")
            cluster_settings.update(cluster, request)
            transaction.put(cluster)
            if change_lock(transaction, request):
                transaction.add_event(self._action_event("unlock-key-change", self._cluster_subject()))
            return cluster

        return self._cluster_view(await self._commit_change(decide, call))

    def _cluster_view(self, cluster: types.Cluster) -> control.GetClusterResponse:
        nodes = list(self._store.state.all(types.Node))
        return control.GetClusterResponse(
            cluster=cluster,
            leader_id=self._context.managers.leader_id(),
            managers=sum(node.role == types.ROLE_MANAGER for node in nodes),
            nodes=len(nodes),
        )

    async def GetJoinTokens(
        self, request: control.GetJoinTokensRequest, context: object
    ) -> control.GetJoinTokensResponse:
        await self._record_action("join-token-show", self._cluster_subject())
        return self._tokens(Transaction(self._store.state))

    async def RotateJoinToken(
        self, request: control.RotateJoinTokenRequest, context: object
    ) -> control.GetJoinTokensResponse:
        if request.role not in (types.ROLE_MANAGER, types.ROLE_WORKER):
            raise InvalidArgument(
                "cannot rotate a join token: no role given", hint="Specify worker or manager."
            )

        def decide(transaction: Transaction) -> control.GetJoinTokensResponse:
            changed = transaction.edit(secrets_of(transaction))
            new_secret = secrets.token_bytes(TOKEN_BYTES)
            if request.role == types.ROLE_MANAGER:
                changed.manager_token_secret = new_secret
            else:
                changed.worker_token_secret = new_secret
            transaction.put(changed)
            transaction.add_event(self._action_event("join-token-show", self._cluster_subject()))
            return self._tokens(transaction)

        return await self._store.transact(decide)

    def _tokens(self, transaction: Transaction) -> control.GetJoinTokensResponse:
        cluster, cluster_secrets = transaction.cluster(), secrets_of(transaction)
        own_node = transaction.peek(
            types.Node, self._context.node_id
        )  # its address may have changed since startup
        return control.GetJoinTokensResponse(
            worker=token_of(types.ROLE_WORKER, cluster, cluster_secrets).text(),
            manager=token_of(types.ROLE_MANAGER, cluster, cluster_secrets).text(),
            manager_address=own_node.bootstrap_address
            if own_node is not None
            else self._context.bootstrap_address,
        )

    async def RotateRootCertificate(
        self, request: control.RotateRootCertificateRequest, context: object
    ) -> control.GetClusterResponse:
        if request.HasField("certificate_lifetime"):
            cluster_settings.CERTIFICATE_LIFETIME.check(request.certificate_lifetime)
        now = seconds(self._store.now())
        new = self._new_root(request, datetime.fromtimestamp(now, UTC))

        call = call_of(request)

        def decide(transaction: Transaction) -> types.Cluster:
            if first := self._first_result(call, types.Cluster, _cluster_of):
                return first
            if request.HasField("certificate_lifetime"):
                cluster = transaction.edit(transaction.cluster())
                cluster.certificate_lifetime.CopyFrom(request.certificate_lifetime)
                transaction.put(cluster)
            root_rotation.begin(transaction, new, now)
            transaction.add_event(
                self._action_event("root-replace", self._cluster_subject(), digest=new.digest)
            )
            return transaction.cluster()

        return self._cluster_view(await self._commit_change(decide, call))

    def _new_root(self, request: control.RotateRootCertificateRequest, now: datetime) -> Authority:
        if bool(request.root_certificate_pem) != bool(request.root_key_pem):
            raise InvalidArgument(
                "a root certificate and its key must be given together",
                hint="Pass both, or neither to generate them.",
            )
        if not request.root_certificate_pem:
            return Authority.create(Transaction(self._store.state).cluster().meta.id, now)
        key = SecretBytes(request.root_key_pem.encode())
        return checked_root(request.root_certificate_pem.encode(), key, now)


def _cluster_of(state: State) -> types.Cluster:
    return Transaction(state).cluster()
