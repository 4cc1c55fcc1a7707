"""One view of the nodes, services and tasks of either swarm, so that one switch serves both directions."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.objects import Document
from swarmnet.core.docker.service_request import service_request
from swarmnet.core.errors import NotFound
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.orchestrator.constraints import allowed
from swarmnet.core.orchestrator.tasks import is_ended

DOCKER: Final = "Docker"
SWARMNET: Final = "swarmnet"
_STATES: Final = {
    **dict.fromkeys(("new", "allocated", "pending"), types.TASK_STATE_PENDING),
    **dict.fromkeys(("assigned", "accepted", "preparing", "ready"), types.TASK_STATE_ASSIGNED),
    "starting": types.TASK_STATE_PREPARING,
    "running": types.TASK_STATE_RUNNING,
    "complete": types.TASK_STATE_COMPLETE,
    "shutdown": types.TASK_STATE_SHUTDOWN,
    "failed": types.TASK_STATE_FAILED,
    "rejected": types.TASK_STATE_REJECTED,
    "orphaned": types.TASK_STATE_ORPHANED,
}


@dataclass(frozen=True)
class Swarm:
    """A reading of one swarm. `nodes` are those that can have tasks, and hosts are lower-case hostnames."""

    name: str
    nodes: Sequence[types.Node]
    services: dict[str, types.Service]
    tasks: Sequence[types.Task]

    @cached_property
    def hosts(self) -> dict[str, types.Node]:
        """The node of each host. A ready one outranks old entries, and two ready ones match nothing."""
        ready = Counter(host_of(each) for each in self.nodes if is_ready(each))
        ranked = sorted(self.nodes, key=is_ready)
        return {host_of(each): each for each in ranked if ready[host_of(each)] < 2}

    @cached_property
    def nodes_by_id(self) -> dict[str, types.Node]:
        return {each.meta.id: each for each in self.nodes}

    def tasks_of(self, name: str) -> list[types.Task]:
        """Return a service's tasks, oldest first."""
        found = (each for each in self.tasks if each.service_id == self.services[name].meta.id)
        return sorted(found, key=lambda each: each.meta.created_at.ToNanoseconds())

    def host(self, task: types.Task) -> str:
        """Return a task's host, or "" if it has no node or that was removed."""
        node = self.nodes_by_id.get(task.node_id)
        return host_of(node) if node else ""

    def eligible_hosts(self, spec: types.ServiceSpec) -> set[str]:
        return {
            host
            for host, node in self.hosts.items()
            if is_ready(node)
            and node.availability == types.AVAILABILITY_ACTIVE
            and not node.capabilities.network_only
            and allowed(spec.constraints, node)
        }

    def select(self, stacks: Sequence[str], services: Sequence[str]) -> set[str]:
        """Return the names of those services that are named or belong to the stacks."""
        return {
            name
            for name, each in self.services.items()
            if name in services or each.spec.labels.get(STACK_LABEL) in stacks
        }

    def check_known(self, stacks: Sequence[str], services: Sequence[str]) -> None:
        for stack in stacks:
            if not self.select([stack], []):
                raise NotFound(
                    f"Docker's swarm has no stack {stack}",
                    hint="See `docker stack ls`. Name a single service with --service.",
                )
        for name in services:
            if name not in self.services:
                raise NotFound(f"Docker's swarm has no service {name}", hint="See `docker service ls`.")


def host_of(node: types.Node) -> str:
    return node.hostname.lower()


def is_ready(node: types.Node) -> bool:
    return node.state == types.NODE_STATE_READY


def listed(names: Iterable[str]) -> str:
    return ", ".join(sorted(names))


def docker_swarm(nodes: Iterable[Document], services: Iterable[Document], tasks: Iterable[Document]) -> Swarm:
    """Convert the lists of Docker's API."""
    containers = (_service(each) for each in services if "ContainerSpec" in each["Spec"]["TaskTemplate"])
    by_name = {each.spec.name: each for each in containers}
    return Swarm(DOCKER, [_node(each) for each in nodes], by_name, [_task(each) for each in tasks])


def _node(document: Document) -> types.Node:
    spec, description = document["Spec"], document.get("Description", {})
    platform = description.get("Platform", {})
    return types.Node(
        meta=types.Meta(id=document["ID"]),
        role=types.ROLE_MANAGER if spec["Role"] == "manager" else types.ROLE_WORKER,
        hostname=description.get("Hostname", ""),
        state=types.NODE_STATE_READY if document["Status"]["State"] == "ready" else types.NODE_STATE_DOWN,
        availability=types.Availability.Value(f"AVAILABILITY_{spec['Availability'].upper()}"),
        data_path_address=document["Status"].get("Addr", ""),
        labels=spec.get("Labels"),
        capabilities=types.NodeCapabilities(
            os=platform.get("OS"),
            architecture=platform.get("Architecture"),
            engine_labels=description.get("Engine", {}).get("Labels"),
            executors=["docker"],
        ),
    )


def _service(document: Document) -> types.Service:
    """Convert only what a switch reads, so that an option which swarmnet lacks is no obstacle."""
    template = document["Spec"]["TaskTemplate"]
    mounts = [
        {key: mount.get(key) for key in ("Source", "Target", "ReadOnly", "Type")}
        | {"VolumeOptions": {"DriverConfig": mount.get("VolumeOptions", {}).get("DriverConfig")}}
        for mount in template["ContainerSpec"].get("Mounts", ())
        if mount.get("Type") in ("volume", "bind")
    ]
    outline = {
        "ContainerSpec": {
            "Mounts": mounts,
            "StopGracePeriod": template["ContainerSpec"].get("StopGracePeriod"),
        },
        "Placement": {"Constraints": template.get("Placement", {}).get("Constraints")},
    }
    spec = service_request({"Mode": document["Spec"]["Mode"], "TaskTemplate": outline}).spec
    spec.name = document["Spec"]["Name"]
    spec.labels.update(document["Spec"].get("Labels") or {})
    condition = template.get("RestartPolicy", {}).get("Condition") or "any"
    spec.restart.condition = types.RestartCondition.Value(
        f"RESTART_CONDITION_{condition.upper().replace('-', '_')}"
    )
    return types.Service(meta=types.Meta(id=document["ID"], version=document["Version"]["Index"]), spec=spec)


def _task(document: Document) -> types.Task:
    status = document["Status"]
    is_wanted = document["DesiredState"] in ("ready", "running", "complete")
    task = types.Task(
        meta=types.Meta(id=document["ID"]),
        service_id=document.get("ServiceID", ""),
        slot=document.get("Slot", 0),
        node_id=document.get("NodeID", ""),
        state=_STATES.get(status["State"], types.TASK_STATE_RUNNING),  # an unknown state may have a container
        desired_state=types.TASK_STATE_RUNNING if is_wanted else types.TASK_STATE_SHUTDOWN,
        message=status.get("Err"),
        container_id=status.get("ContainerStatus", {}).get("ContainerID"),
    )
    task.meta.created_at.FromJsonString(document["CreatedAt"])
    if is_ended(task) and not task.container_id:
        task.state = types.TASK_STATE_REJECTED  # it never saw any data
    return task
