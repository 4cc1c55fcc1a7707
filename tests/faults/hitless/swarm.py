"""The operations of the experiments on the lab's swarm."""

import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from google.protobuf.duration_pb2 import Duration
from tests.support import waiting

from swarmnet.api.v1 import control_pb2, types_pb2
from swarmnet.core.errors import OutcomeUnknown
from swarmnet.lab import Lab

TIMEOUT_S: Final = 600.0
_POLL_S: Final = 0.5
"""Each poll costs the managers several linearizable reads, on the one CPU that all hosts share."""


class ExperimentError(Exception):
    """A condition failed without which the experiment cannot continue."""


class Swarm:
    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.managers = lab.of_kind("manager")
        self.workers = lab.of_kind("worker")
        self._client = lab.client()
        self._lock = threading.Lock()  # faults are injected from another thread

    def call(self, rpc: str, request: Any) -> Any:
        with self._lock:
            return getattr(self._client, rpc)(request, TIMEOUT_S)

    def keys(self) -> dict[str, types_pb2.KeyScope]:
        """Return all key scopes by ID."""
        response = self.call("ListKeys", control_pb2.ListKeysRequest())
        return {view.scope.meta.id: view.scope for view in response.keys}

    def waiting_for(self) -> dict[str, list[str]]:
        """Return the hosts that each scope's rotation is waiting for, by scope name."""
        names = {view.node.meta.id: view.node.hostname for view in self.nodes()}
        response = self.call("ListKeys", control_pb2.ListKeysRequest())
        return {view.name: [names[each] for each in view.waiting_for] for view in response.keys}

    def rotate(self) -> None:
        """Request a rotation of every scope, as `swarmnet key rotate` does."""

        def is_accepted() -> bool:
            with suppress(OutcomeUnknown):  # the request has no ID, so the client does not repeat it
                self.call("RotateKeys", control_pb2.RotateKeysRequest())
                return True
            return False

        eventually(is_accepted, "a manager accepts the rotation")

    def update(self, **settings_s: int) -> None:
        """Update cluster settings that are durations, given in seconds."""
        fields: Any = {name: Duration(seconds=each) for name, each in settings_s.items()}
        self.call("UpdateCluster", control_pb2.UpdateClusterRequest(**fields))

    def nodes(self) -> Sequence[control_pb2.NodeView]:
        nodes: Sequence[control_pb2.NodeView] = self.call("ListNodes", control_pb2.ListNodesRequest()).nodes
        return nodes

    def leader(self) -> str:
        """Return the leader's host name, or an empty string if there is no leader."""
        return next((each.node.hostname for each in self.nodes() if each.manager_status == "Leader"), "")

    def all_managers_reachable(self) -> bool:
        status = sorted(view.manager_status for view in self.nodes() if view.manager_status)
        return status == ["Leader", *["Reachable"] * (len(self.managers) - 1)]

    def all_workers_ready(self) -> bool:
        ready = [view for view in self.nodes() if view.node.state == types_pb2.NODE_STATE_READY]
        return sum(view.node.role == types_pb2.ROLE_WORKER for view in ready) == len(self.workers)

    def create_network(self, name: str) -> types_pb2.Network:
        request = control_pb2.CreateNetworkRequest(name=name, driver="overlay", options={"encrypted": ""})
        self.call("CreateNetwork", request)
        network: types_pb2.Network = self.call("GetNetwork", control_pb2.GetRequest(ref=name))
        return network

    def create_service(self, name: str, network: str) -> None:
        """Create a global service of idle tasks on the network."""
        spec = types_pb2.ServiceSpec(
            name=name,
            image="host",
            command=["sleep", "infinity"],
            mode=types_pb2.SERVICE_MODE_GLOBAL,
            networks=[network],
        )
        self.call("CreateService", control_pb2.CreateServiceRequest(spec=spec))

    def running(self, service: str) -> dict[str, types_pb2.Task]:
        """Return the service's running tasks by host name."""
        names: Mapping[str, str] = {view.node.meta.id: view.node.hostname for view in self.nodes()}
        tasks = self.call("ListTasks", control_pb2.ListTasksRequest(services=[service])).tasks
        return {names[each.node_id]: each for each in tasks if each.state == types_pb2.TASK_STATE_RUNNING}


def eventually(condition: Callable[[], object], what: str, timeout_s: float = TIMEOUT_S) -> None:
    """Poll until `condition` is true. On timeout, raise ExperimentError with the description `what`."""
    waiting.eventually(condition, what, timeout_s, every_s=_POLL_S, failure=ExperimentError)
