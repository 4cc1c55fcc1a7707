"""An operator's client for the lab's swarm that fails over between managers."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

import grpc
from google.protobuf.duration_pb2 import Duration
from tests import waiting

from swarmnet.api.v1 import control_pb2, types_pb2
from swarmnet.api.v1.control_pb2_grpc import ControlStub
from swarmnet.lab import Host, Lab

TIMEOUT_S: Final = 600.0
_CALL_S: Final = 10.0
_PAUSE_S: Final = 0.05
_POLL_S: Final = 0.5
"""Each poll costs the managers several linearizable reads, on the one CPU that all hosts share."""
_TRANSIENT_CODES: Final = {
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.UNKNOWN,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.CANCELLED,
    grpc.StatusCode.ABORTED,
}
"""The status codes to expect while a manager is down or an election is in progress."""
_OPTIONS: Final = (("grpc.enable_http_proxy", 0), ("grpc.initial_reconnect_backoff_ms", 50))

AnswerT = TypeVar("AnswerT")


class ExperimentError(Exception):
    """A condition failed without which the experiment cannot continue."""


class Swarm:
    """A control API client that retries each call on the next manager until one responds."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.managers = lab.of_kind("manager")
        self.workers = lab.of_kind("worker")
        self._stubs = [ControlStub(_channel(lab, host)) for host in self.managers]

    def call(self, rpc: str, request: Any) -> Any:
        """Call `rpc`. Raise ExperimentError if no manager responds in time, or grpc.RpcError if refused."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                return getattr(self._stubs[0], rpc)(request, timeout=_CALL_S)
            except grpc.RpcError as error:
                if error.code() not in _TRANSIENT_CODES:
                    raise
                if time.monotonic() > deadline:
                    raise ExperimentError(f"no manager answers {rpc}: {error.details()}") from None
            self._stubs.append(self._stubs.pop(0))
            time.sleep(_PAUSE_S)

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
        self.call("RotateKeys", control_pb2.RotateKeysRequest())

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
        request = control_pb2.CreateNetworkRequest(
            name=name, driver="overlay", options={"encrypted": ""}, request_id=f"network {name}"
        )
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
        self.call("CreateService", control_pb2.CreateServiceRequest(spec=spec, request_id=f"service {name}"))

    def running(self, service: str) -> dict[str, types_pb2.Task]:
        """Return the service's running tasks by host name."""
        names: Mapping[str, str] = {view.node.meta.id: view.node.hostname for view in self.nodes()}
        tasks = self.call("ListTasks", control_pb2.ListTasksRequest(services=[service])).tasks
        return {names[each.node_id]: each for each in tasks if each.state == types_pb2.TASK_STATE_RUNNING}


def _channel(lab: Lab, host: Host) -> grpc.Channel:
    return grpc.insecure_channel(f"unix://{lab.socket(host)}", options=_OPTIONS)


def eventually(condition: Callable[[], object], what: str, timeout_s: float = TIMEOUT_S) -> None:
    """Poll until `condition` is true. On timeout, raise ExperimentError with the description `what`."""
    waiting.eventually(condition, what, timeout_s, every_s=_POLL_S, failure=ExperimentError)
