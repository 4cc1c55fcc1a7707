"""Docker Engine API format of the swarm object and of the `/info` and `/version` responses."""

from collections.abc import Sequence
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.http_errors import with_docker_commands
from swarmnet.core.docker.nodes import join_address
from swarmnet.core.docker.objects import Document, meta
from swarmnet.core.docker.versions import OLDEST, Version
from swarmnet.core.errors import NotAManager, SwarmLocked, SwarmnetError
from swarmnet.core.limits import CERTIFICATE_LIFETIME_S, HEARTBEAT_PERIOD_S, PLAIN_VXLAN_PORT, TASK_HISTORY
from swarmnet.core.text.hostport import host_of

RAFT: Final = {
    "SnapshotInterval": 10000,
    "KeepOldSnapshots": 0,
    "LogEntriesForSlowFollowers": 500,
    "ElectionTick": 10,
    "HeartbeatTick": 1,
}
"""Docker's default Raft settings, reported only because clients expect values here."""
_HOST_FEATURES: Final = (
    "MemoryLimit",
    "SwapLimit",
    "OomKillDisable",
    "CpuCfsPeriod",
    "CpuCfsQuota",
    "CPUShares",
    "CPUSet",
    "IPv4Forwarding",
    "BridgeNfIptables",
    "BridgeNfIp6tables",
)
"""Host feature flags of `/info`. Docker clients up to 20.10 warn about each one that is missing."""


def cluster_document(cluster: types.Cluster) -> Document:
    heartbeat, lifetime = cluster.heartbeat_period, cluster.certificate_lifetime
    return meta(cluster.meta) | {
        "Spec": {
            "Name": "default",
            "Labels": {},
            "Orchestration": {
                "TaskHistoryRetentionLimit": cluster.task_history
                if cluster.HasField("task_history")
                else TASK_HISTORY
            },
            "Raft": dict(RAFT),
            "Dispatcher": {"HeartbeatPeriod": heartbeat.ToNanoseconds() or int(HEARTBEAT_PERIOD_S * 1e9)},
            "CAConfig": {"NodeCertExpiry": lifetime.ToNanoseconds() or CERTIFICATE_LIFETIME_S * 10**9},
            "TaskDefaults": {},
            "EncryptionConfig": {"AutoLockManagers": cluster.autolock},
        },
        "TLSInfo": {"TrustRoot": cluster.root_certificate_pem},
        "RootRotationInProgress": cluster.HasField("root_rotation"),
        "DefaultAddrPool": list(cluster.address_pools),
        "SubnetSize": cluster.subnet_prefix_length,
        "DataPathPort": cluster.data_path_port or PLAIN_VXLAN_PORT,
    }


def swarm_info(cluster: types.Cluster, nodes: Sequence[control.NodeView]) -> Document:
    """Return the `Swarm` field of `/info`, as seen from the manager that serves the request."""
    managers = [each.node for each in nodes if each.manager_status]
    node = next((each.node for each in nodes if each.self), types.Node())
    return {
        "NodeID": node.meta.id,
        "NodeAddr": host_of(node.address),
        "LocalNodeState": "active",
        "ControlAvailable": True,
        "Error": "",
        "RemoteManagers": [{"NodeID": each.meta.id, "Addr": join_address(each)} for each in managers],
        "Nodes": len(nodes),
        "Managers": len(managers),
        "Cluster": cluster_document(cluster),
    }


def swarm_info_for_error(error: SwarmnetError) -> Document:
    """Return the `Swarm` field of `/info` for a manager that is not in a swarm or fails with `error`.

    `docker swarm unlock` prompts for the key only if the state is `locked`.
    """
    states = ((NotAManager, "inactive"), (SwarmLocked, "locked"))
    state = next((state for kind, state in states if isinstance(error, kind)), "error")
    return worker_info(local.LocalInfo(state=state, error=str(error)))


def worker_info(worker: local.LocalInfo) -> Document:
    """Return the `Swarm` field of `/info` for a host without a manager."""
    return {
        "NodeID": worker.node_id,
        "NodeAddr": "",
        "LocalNodeState": worker.state,
        "ControlAvailable": False,
        "Error": with_docker_commands(worker.error),
        "RemoteManagers": None,
    }


def engineless_info(hostname: str, kernel: str, machine: str, release: str) -> Document:
    """Return placeholder `/info` fields for a host without a Docker engine.

    Docker clients read some of them without checking that they exist.
    """
    no_commit = {"ID": "", "Expected": ""}
    return {
        "ID": "",
        "Name": hostname,
        "Containers": 0,
        "ContainersRunning": 0,
        "ContainersPaused": 0,
        "ContainersStopped": 0,
        "Images": 0,
        "Driver": "",
        "DriverStatus": [],
        "Plugins": {"Volume": ["local"], "Network": ["overlay"], "Authorization": None, "Log": []},
        "OSType": "linux",
        "Architecture": machine,
        "KernelVersion": kernel,
        "ServerVersion": f"swarmnet-{release}",
        **dict.fromkeys(_HOST_FEATURES, True),
        "NCPU": 0,
        "MemTotal": 0,
        "RegistryConfig": {"IndexConfigs": {}, "InsecureRegistryCIDRs": [], "Mirrors": None},
        "Runtimes": {},
        "DefaultRuntime": "",
        "SecurityOptions": [],
        "Labels": [],
        "ContainerdCommit": no_commit,
        "RuncCommit": no_commit,
        "InitCommit": no_commit,
        "Warnings": None,
    }


def version_document(
    engine: Document | None, api: Version, kernel: str, machine: str, release: str
) -> Document:
    """Return the `/version` response: the engine's own, if any, with swarmnet added as a component."""
    document = engine or {
        "Platform": {"Name": "swarmnet"},
        "Version": f"swarmnet-{release}",
        "Os": "linux",
        "Arch": {"x86_64": "amd64", "aarch64": "arm64"}.get(machine, machine),
        "KernelVersion": kernel,
        "GitCommit": "",
        "GoVersion": "",
        "BuildTime": "",
    }
    component = {"Name": "swarmnet", "Version": release, "Details": {"ApiVersion": str(api)}}
    return document | {
        "ApiVersion": str(api),
        "MinAPIVersion": str(OLDEST),
        "Components": [*(document.get("Components") or []), component],
    }
