"""The options of `swarm init`, and the command that creates a new cluster's first objects."""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from google.protobuf.duration_pb2 import Duration

from swarmnet.api.v1 import local_pb2
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.identity.unlock_key import UNLOCK_KEY_BYTES
from swarmnet.core.limits import (
    ADDRESS_POOL,
    CERTIFICATE_LIFETIME_S,
    HEARTBEAT_PERIOD_S,
    KEY_ROTATION_PERIOD_S,
    RETIRE_GRACE_S,
    ROTATION_DEADLINE_S,
    SUBNET_PREFIX_LENGTH,
)
from swarmnet.core.network.datapath.ports import check_vxlan_port
from swarmnet.core.network.endpoints import public_key
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.calls import ID_KEY_BYTES
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import duration, seconds
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.ca.tokens import TOKEN_BYTES
from swarmnet.manager.control import cluster_settings
from swarmnet.manager.network.allocator import next_node_index
from swarmnet.manager.network.keymanager import create_scope

FIRST_LOCK: Final = 1
"""The lock generation of a swarm that is created with autolock."""


@dataclass(frozen=True, slots=True)
class ClusterOptions:
    """The validated options for a new cluster."""

    rotation_period: Duration
    rotation_deadline: Duration
    certificate_lifetime: Duration
    encrypt_by_default: bool
    pools: tuple[str, ...]
    subnet_prefix_length: int
    unlock_key: SecretBytes | None = None
    """The initial unlock key, or None without autolock."""
    data_path_port: int = 0


def parse_cluster_options(request: local_pb2.InitRequest) -> ClusterOptions:
    """Validate an init request and fill in defaults. Raise InvalidArgument for an invalid option."""
    period = duration(KEY_ROTATION_PERIOD_S)
    if request.HasField("key_rotation_period"):
        period = request.key_rotation_period
        cluster_settings.KEY_ROTATION_PERIOD.check(period)
    deadline = duration(ROTATION_DEADLINE_S)
    if request.HasField("key_rotation_deadline"):
        deadline = request.key_rotation_deadline
        cluster_settings.KEY_ROTATION_DEADLINE.check(deadline)
    lifetime = duration(CERTIFICATE_LIFETIME_S)
    if request.HasField("certificate_lifetime"):
        lifetime = request.certificate_lifetime
        cluster_settings.CERTIFICATE_LIFETIME.check(lifetime)
    length = request.subnet_prefix_length or SUBNET_PREFIX_LENGTH
    pools = tuple(request.address_pools) or (ADDRESS_POOL,)
    _check_pools(pools, length)
    check_vxlan_port(port := request.data_path_port)
    unlock_key = SecretBytes(secrets.token_bytes(UNLOCK_KEY_BYTES)) if request.autolock else None
    return ClusterOptions(
        period, deadline, lifetime, request.encrypt_by_default, pools, length, unlock_key, port
    )


def _check_pools(pools: Sequence[str], length: int) -> None:
    for text in pools:
        try:
            pool = ip_network(text)
        except ValueError as error:
            raise InvalidArgument(
                f"invalid address pool {text!r}: {error}", hint="Write it as CIDR, such as 10.0.0.0/8."
            ) from error
        if not pool.prefixlen <= length <= pool.max_prefixlen - 2:
            raise InvalidArgument(
                f"subnets of prefix length {length} do not fit the address pool {text}",
                hint=f"Use a length from {pool.prefixlen} to {pool.max_prefixlen - 2}.",
            )


def create_cluster(
    transaction: Transaction,
    now: float,
    *,
    cluster_id: str,
    authority: Authority,
    options: ClusterOptions,
    node: types.Node,
) -> None:
    """Create the cluster object, its secrets, its first manager and the gossip key scope."""
    locked = options.unlock_key is not None
    signing_key = SecretBytes(Ed25519PrivateKey.generate().private_bytes_raw())
    transaction.put(
        types.Cluster(
            meta=types.Meta(id=cluster_id),
            root_certificate_pem=authority.root_pem.decode(),
            root_digest=authority.digest,
            endpoint_public_key=public_key(signing_key),
            key_rotation_period=options.rotation_period,
            address_pools=options.pools,
            subnet_prefix_length=options.subnet_prefix_length,
            heartbeat_period=duration(HEARTBEAT_PERIOD_S),
            retire_grace=duration(RETIRE_GRACE_S),
            rotation_deadline=options.rotation_deadline,
            certificate_lifetime=options.certificate_lifetime,
            encrypt_by_default=options.encrypt_by_default,
            cluster_version=CURRENT,
            data_path_port=options.data_path_port,
            autolock=locked,
            lock_generation=FIRST_LOCK if locked else 0,
        )
    )
    transaction.put(
        store.ClusterSecrets(
            meta=types.Meta(id=cluster_id),
            root_key_pem=authority.key_pem.reveal(),
            worker_token_secret=secrets.token_bytes(TOKEN_BYTES),
            manager_token_secret=secrets.token_bytes(TOKEN_BYTES),
            endpoint_private_key=signing_key.reveal(),
            id_key=secrets.token_bytes(ID_KEY_BYTES),
            unlock_key=options.unlock_key.reveal() if options.unlock_key is not None else b"",
        )
    )
    node.lock_generation = FIRST_LOCK if locked else 0
    node.index = next_node_index(transaction)
    transaction.put(node)
    create_scope(transaction, GOSSIP_SCOPE, now, seconds(options.rotation_period))
