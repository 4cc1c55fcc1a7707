"""The control API servicer, assembled from its groups of RPC handlers."""

from __future__ import annotations

from swarmnet.manager.control.backup import BackupNoun
from swarmnet.manager.control.clients import ClientNoun
from swarmnet.manager.control.cluster import ClusterNoun
from swarmnet.manager.control.configs import ConfigNoun
from swarmnet.manager.control.events import EventNoun
from swarmnet.manager.control.keys import KeyNoun
from swarmnet.manager.control.locking import LockNoun
from swarmnet.manager.control.networks import NetworkNoun
from swarmnet.manager.control.node_queries.encryption import EncryptionNoun
from swarmnet.manager.control.node_queries.execution import ExecutionNoun
from swarmnet.manager.control.node_queries.health import HealthNoun
from swarmnet.manager.control.node_queries.images import ImageNoun
from swarmnet.manager.control.node_queries.logs import LogNoun
from swarmnet.manager.control.node_queries.service_path import WayNoun
from swarmnet.manager.control.node_queries.usage import UsageNoun
from swarmnet.manager.control.node_queries.volumes import VolumeNoun
from swarmnet.manager.control.nodes import NodeNoun
from swarmnet.manager.control.raft import RaftNoun
from swarmnet.manager.control.secrets import SecretNoun
from swarmnet.manager.control.services import ServiceNoun
from swarmnet.manager.control.watch import WatchNoun


class Control(
    BackupNoun,
    ClientNoun,
    ClusterNoun,
    NodeNoun,
    NetworkNoun,
    ConfigNoun,
    SecretNoun,
    ServiceNoun,
    LogNoun,
    ExecutionNoun,
    UsageNoun,
    VolumeNoun,
    ImageNoun,
    KeyNoun,
    EncryptionNoun,
    HealthNoun,
    WayNoun,
    LockNoun,
    RaftNoun,
    EventNoun,
    WatchNoun,
):
    """The implementation of every RPC of `swarmnet.api.v1.Control`.

    Handlers run on the leader with up-to-date state, except GetRaftStatus, which any manager serves.
    """
