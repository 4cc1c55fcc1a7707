"""`docker swarm init`, `join` and `update`, as requests of swarmnet's own API."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.cluster import RAFT, cluster_document
from swarmnet.core.docker.reading import Fields, refuse_rest
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import BOOTSTRAP_PORT
from swarmnet.core.text.hostport import split


class Addresses(NamedTuple):
    """What clients may say for the addresses that a daemon has already."""

    advertised: Collection[str] = ()
    data_path: Collection[str] = ()


def init_request(document: object, own: Addresses) -> local.InitRequest:
    """Reads `docker swarm init`. InvalidArgument for what only options of the daemon can set."""
    body = Fields(document)
    _check_addresses(body, own)
    request = local.InitRequest(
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
        raise InvalidArgument("a manager runs no tasks: it has no other availability than active")
    refuse_rest(body, "swarms")
    return request


def join_request(document: object, own: Addresses) -> local.JoinRequest:
    body = Fields(document)
    _check_addresses(body, own)
    request = local.JoinRequest(token=body.text("JoinToken"), addresses=body.texts("RemoteAddrs"))
    if body.text("Availability") not in ("", "active"):
        raise InvalidArgument(
            "nodes join as active", hint="`docker node update --availability` changes that."
        )
    refuse_rest(body, "nodes")
    return request


def _check_addresses(body: Fields, own: Addresses) -> None:
    """InvalidArgument for other addresses than the daemon's `own`. Clients send a default ListenAddr and
    DataPathPort, which are ignored."""
    body.ignore("ListenAddr", "DataPathPort")
    _check_address(
        body.text("AdvertiseAddr"),
        own.advertised,
        "swarmnet-manager or swarmnet-worker with --advertise-addr",
    )
    _check_address(body.text("DataPathAddr"), own.data_path, "swarmnet-worker with --data-path-addr")


def _check_address(said: str, own: Collection[str], start: str) -> None:
    if said and split(said, BOOTSTRAP_PORT)[0] not in own:
        raise InvalidArgument(
            f"a node's address is told to its daemon, which has {' or '.join(own) or 'another one'}",
            hint=f"Leave {said} out here, or start {start} {said}.",
        )


def root_request(document: object) -> control.RotateRootCertificateRequest | None:
    """The request of `docker swarm ca --rotate`; None if it asks for no other root. Clients add 1 to the
    ForceRotate that they read, which is never set."""
    authority = Fields(document).fields("CAConfig")
    asked = control.RotateRootCertificateRequest(
        root_certificate_pem=authority.text("SigningCACert"), root_key_pem=authority.text("SigningCAKey")
    )
    return asked if authority.count("ForceRotate") or asked.ListFields() else None


def cluster_update(document: object, version: int, now: types.Cluster) -> control.UpdateClusterRequest:
    """The settings that differ from those of `now`. Clients always send the whole spec."""
    body, is_ = Fields(document), cluster_document(now)["Spec"]
    request = control.UpdateClusterRequest(version=version)
    history = body.fields("Orchestration").set_count("TaskHistoryRetentionLimit")
    if history is not None and history != is_["Orchestration"]["TaskHistoryRetentionLimit"]:
        request.task_history = history
    heartbeat = body.fields("Dispatcher").number("HeartbeatPeriod")
    if heartbeat and heartbeat != is_["Dispatcher"]["HeartbeatPeriod"]:
        request.heartbeat_period.FromNanoseconds(heartbeat)
    authority = body.fields("CAConfig")
    authority.ignore("ForceRotate", "SigningCACert", "SigningCAKey")  # `root_request` has these
    expiry = authority.number("NodeCertExpiry")
    if expiry and expiry != is_["CAConfig"]["NodeCertExpiry"]:
        request.certificate_lifetime.FromNanoseconds(expiry)
    autolock = body.fields("EncryptionConfig").flag("AutoLockManagers")
    if autolock != now.autolock:
        request.autolock = autolock
    raft = body.fields("Raft")
    if any(raft.number(name) not in (0, value) for name, value in RAFT.items()):
        raise InvalidArgument("Raft's settings are swarmnet's own", hint="Leave --snapshot-interval out.")
    body.ignore("Name", "Labels")
    refuse_rest(body, "swarms")
    return request
