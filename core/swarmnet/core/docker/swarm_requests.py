"""Conversion of `docker swarm init`, `join`, `update` and `ca` requests to swarmnet API requests."""

from collections.abc import Collection
from typing import Final, NamedTuple

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.cluster import RAFT, cluster_document
from swarmnet.core.docker.json_fields import Fields, reject_unread_fields
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import BOOTSTRAP_PORT, MANAGER_PORT, PLAIN_VXLAN_PORT
from swarmnet.core.network.datapath.ports import check_vxlan_port
from swarmnet.core.text.hostport import split

_ALL_ADDRESSES: Final = ("0.0.0.0", "::")  # noqa: S104 - compared, not bound


class Addresses(NamedTuple):
    """The daemon's configured addresses, which are the only ones that an init or join request may specify."""

    advertised: Collection[str] = ()
    data_path: Collection[str] = ()


def init_request(document: object, own: Addresses) -> local.InitRequest:
    """Parse a `docker swarm init` request. Raise InvalidArgument for settings that must be daemon options."""
    body = Fields(document)
    _check_addresses(body, own)
    check_vxlan_port(port := body.count("DataPathPort"))
    request = local.InitRequest(
        data_path_port=0 if port == PLAIN_VXLAN_PORT else port,
        force_new_cluster=body.flag("ForceNewCluster"),
        address_pools=body.texts("DefaultAddrPool"),
        subnet_prefix_length=body.count("SubnetSize"),
        autolock=body.flag("AutoLockManagers"),
    )
    spec = body.fields("Spec")
    if expiry := spec.fields("CAConfig").number("NodeCertExpiry"):
        request.certificate_lifetime.FromNanoseconds(expiry)
    request.autolock |= spec.fields("EncryptionConfig").flag("AutoLockManagers")
    if body.text("Availability") not in ("", "active"):
        raise InvalidArgument("a manager's availability must be active: managers run no tasks")
    reject_unread_fields(body, "swarms")
    return request


def join_request(document: object, own: Addresses) -> local.JoinRequest:
    body = Fields(document)
    names_address = _check_addresses(body, own)
    if (port := body.count("DataPathPort")) not in (0, PLAIN_VXLAN_PORT):
        raise InvalidArgument(
            f"cannot join with data path port {port}: it is set when the swarm is initialized",
            hint="Omit DataPathPort.",
        )
    request = local.JoinRequest(token=body.text("JoinToken"), addresses=body.texts("RemoteAddrs"))
    request.keep_address = names_address
    if body.text("Availability") not in ("", "active"):
        raise InvalidArgument(
            "a node must join with availability active",
            hint="Run `docker node update --availability` after joining.",
        )
    reject_unread_fields(body, "nodes")
    return request


def _check_addresses(body: Fields, own: Addresses) -> bool:
    """Report whether the request names an address. Raise InvalidArgument unless it is the daemon's `own`.

    A listen address must be a wildcard.
    """
    if (host := _listen_address(body)[0]) not in _ALL_ADDRESSES:
        raise InvalidArgument(
            f"cannot listen only on {host}: the daemon chooses its listen addresses when it starts",
            hint="Omit the listen address. Start swarmnet-manager with --listen-addr, --bootstrap-addr and "
            "--raft-addr, or swarmnet-worker with --gossip-addr.",
        )
    advertised, data_path = body.text("AdvertiseAddr"), body.text("DataPathAddr")
    _check_address(
        advertised,
        own.advertised,
        "swarmnet-manager or swarmnet-worker with --advertise-addr",
    )
    _check_address(data_path, own.data_path, "swarmnet-worker with --data-path-addr")
    return bool(advertised or data_path)


def listen_port_warning(document: object) -> str:
    """Return a warning if an init or join request has a non-default listen port, or else an empty string.

    The port is not refused: it restricts nothing, and clients read the real one from the node.
    """
    port = _listen_address(Fields(document))[1]
    return "" if port == MANAGER_PORT else f"listen port {port} has no effect: set it on the daemon"


def _listen_address(body: Fields) -> tuple[str, int]:
    text = body.text("ListenAddr")
    has_host = text and not text.removeprefix(":").isdecimal()
    return split(text if has_host else _ALL_ADDRESSES[0] + text, MANAGER_PORT)


def _check_address(address: str, own: Collection[str], start: str) -> None:
    if address and split(address, BOOTSTRAP_PORT)[0] not in own:
        raise InvalidArgument(
            f"cannot change the node's address here: its daemon uses {' or '.join(own) or 'another one'}",
            hint=f"Omit {address}, or start {start} {address}.",
        )


def root_request(document: object) -> control.RotateRootCertificateRequest | None:
    """Parse a `docker swarm ca --rotate` request. Return None if the update does not rotate the root CA.

    Clients increment the ForceRotate value that they read, which swarmnet always reports as unset.
    """
    authority = Fields(document).fields("CAConfig")
    request = control.RotateRootCertificateRequest(
        root_certificate_pem=authority.text("SigningCACert"), root_key_pem=authority.text("SigningCAKey")
    )
    return request if authority.count("ForceRotate") or request.ListFields() else None


def cluster_update(document: object, version: int, current: types.Cluster) -> control.UpdateClusterRequest:
    """Build an update with the settings that differ from `current`. Docker clients always send the whole
    spec.
    """
    body, current_spec = Fields(document), cluster_document(current)["Spec"]
    request = control.UpdateClusterRequest(version=version)
    history = body.fields("Orchestration").optional_count("TaskHistoryRetentionLimit")
    if history is not None and history != current_spec["Orchestration"]["TaskHistoryRetentionLimit"]:
        request.task_history = history
    heartbeat = body.fields("Dispatcher").number("HeartbeatPeriod")
    if heartbeat and heartbeat != current_spec["Dispatcher"]["HeartbeatPeriod"]:
        request.heartbeat_period.FromNanoseconds(heartbeat)
    authority = body.fields("CAConfig")
    authority.ignore("ForceRotate", "SigningCACert", "SigningCAKey")  # handled by `root_request`
    expiry = authority.number("NodeCertExpiry")
    if expiry and expiry != current_spec["CAConfig"]["NodeCertExpiry"]:
        request.certificate_lifetime.FromNanoseconds(expiry)
    autolock = body.fields("EncryptionConfig").flag("AutoLockManagers")
    if autolock != current.autolock:
        request.autolock = autolock
    raft = body.fields("Raft")
    if any(raft.number(name) not in (0, value) for name, value in RAFT.items()):
        raise InvalidArgument(
            "Raft settings cannot be changed", hint="Omit --snapshot-interval and --max-snapshots."
        )
    if body.text("Name") not in ("", current_spec["Name"]) or body.labels("Labels"):
        raise InvalidArgument("a swarm has no name or labels to set", hint="Omit Name and Labels.")
    reject_unread_fields(body, "swarms")
    return request
