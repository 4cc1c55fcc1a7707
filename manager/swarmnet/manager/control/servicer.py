"""The control API servicer, assembled from its groups of RPC handlers."""

from swarmnet.manager.control.backup import BackupHandlers
from swarmnet.manager.control.clients import ClientHandlers
from swarmnet.manager.control.cluster import ClusterHandlers
from swarmnet.manager.control.configs import ConfigHandlers
from swarmnet.manager.control.dry_run import DryRunHandlers
from swarmnet.manager.control.events import EventHandlers
from swarmnet.manager.control.keys import KeyHandlers
from swarmnet.manager.control.locking import LockHandlers
from swarmnet.manager.control.networks import NetworkHandlers
from swarmnet.manager.control.node_queries.confirmation import ConfirmationHandlers
from swarmnet.manager.control.node_queries.encryption import EncryptionHandlers
from swarmnet.manager.control.node_queries.execution import ExecutionHandlers
from swarmnet.manager.control.node_queries.flows import FlowHandlers
from swarmnet.manager.control.node_queries.health import HealthHandlers
from swarmnet.manager.control.node_queries.images import ImageHandlers
from swarmnet.manager.control.node_queries.logs import LogHandlers
from swarmnet.manager.control.node_queries.service_path import ServicePathHandlers
from swarmnet.manager.control.node_queries.usage import UsageHandlers
from swarmnet.manager.control.node_queries.volumes import VolumeHandlers
from swarmnet.manager.control.nodes import NodeHandlers
from swarmnet.manager.control.policy import PolicyHandlers
from swarmnet.manager.control.raft import RaftHandlers
from swarmnet.manager.control.secrets import SecretHandlers
from swarmnet.manager.control.services import ServiceHandlers
from swarmnet.manager.control.volume_choices import VolumeChoiceHandlers
from swarmnet.manager.control.watch import WatchHandlers


class Control(
    BackupHandlers,
    ClientHandlers,
    ClusterHandlers,
    NodeHandlers,
    NetworkHandlers,
    PolicyHandlers,
    FlowHandlers,
    ConfirmationHandlers,
    ConfigHandlers,
    SecretHandlers,
    ServiceHandlers,
    DryRunHandlers,
    LogHandlers,
    ExecutionHandlers,
    UsageHandlers,
    VolumeHandlers,
    VolumeChoiceHandlers,
    ImageHandlers,
    KeyHandlers,
    EncryptionHandlers,
    HealthHandlers,
    ServicePathHandlers,
    LockHandlers,
    RaftHandlers,
    EventHandlers,
    WatchHandlers,
):
    """The implementation of every RPC of `swarmnet.api.v1.Control`.

    Handlers run on the leader with up-to-date state, except GetRaftStatus, which any manager serves.
    """
