"""Docker Engine API format of nodes, and parsing of node updates."""

from collections.abc import Iterator, Mapping
from typing import Final, TypeVar

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.filters import Choices, Predicates, has_label
from swarmnet.core.docker.http_errors import with_docker_commands
from swarmnet.core.docker.json_fields import Fields, reject_unread_fields
from swarmnet.core.docker.objects import Document, enum_name, meta, ordered
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.identity.hosts import NamedNode
from swarmnet.core.text.hostport import host_of

V = TypeVar("V", bound=int)
_ROLES: Final = {"manager": types.ROLE_MANAGER, "worker": types.ROLE_WORKER}
_AVAILABILITIES: Final = {
    "active": types.AVAILABILITY_ACTIVE,
    "pause": types.AVAILABILITY_PAUSE,
    "drain": types.AVAILABILITY_DRAIN,
}
_REACHABILITY: Final = {"Unreachable": "unreachable"}

FILTERS: Final[Predicates[Document]] = {
    "id": lambda each, value: each["ID"].startswith(value),
    "name": lambda each, value: each["Description"]["Hostname"].startswith(value),
    "role": lambda each, value: each["Spec"]["Role"] == value.lower(),
    "membership": lambda each, value: value.lower() == "accepted",
    "node.label": lambda each, value: has_label(each["Spec"]["Labels"], value),
    "label": lambda each, value: has_label(each["Description"]["Engine"].get("Labels", {}), value),
}
CHOICES: Final[Choices] = {"role": tuple(_ROLES), "membership": ("accepted", "pending")}


def node_document(view: control.NodeView, root_pem: str = "") -> Document:
    node, capabilities = view.node, view.node.capabilities
    role = "manager" if node.role == types.ROLE_MANAGER else "worker"
    document: Document = meta(node.meta) | {
        "Spec": {
            "Labels": ordered(node.labels),
            "Role": role,
            "Availability": enum_name(types.Availability, node.availability, "AVAILABILITY_"),
        },
        "Description": {
            "Hostname": node.hostname,
            "Platform": {"Architecture": capabilities.architecture, "OS": capabilities.os or "linux"},
            "Resources": {
                "NanoCPUs": capabilities.nano_cpus,
                "MemoryBytes": capabilities.memory_bytes,
                **(
                    {"GenericResources": list(_generic(capabilities))}
                    if capabilities.generic_resources
                    else {}
                ),
            },
            "Engine": {
                "EngineVersion": "swarmnet",
                "Plugins": [{"Type": "Network", "Name": "overlay"}],
                **({"Labels": ordered(capabilities.engine_labels)} if capabilities.engine_labels else {}),
            },
            "TLSInfo": {"TrustRoot": root_pem},
        },
        "Status": {
            "State": enum_name(types.NodeState, node.state, "NODE_STATE_"),
            "Addr": node.data_path_address or host_of(node.address),
        },
    }
    if node.message:
        document["Status"]["Message"] = with_docker_commands(node.message)
    if view.manager_status:
        document["ManagerStatus"] = {
            "Leader": view.manager_status == "Leader",
            "Reachability": _REACHABILITY.get(view.manager_status, "reachable"),
            "Addr": join_address(node),
        }
    return document


def named_document(found: NamedNode, root_pem: str) -> Document:
    """Return a node's document. A host with both daemons is its worker, with its manager's role and status.

    Docker's client inspects by name, then sends the spec back by ID. The spec's Name shows that such an
    update is for the host, so that `docker node demote` differs from an update of the worker alone.
    """
    document = node_document(found.view, root_pem)
    if found.manager is not None:
        manager = node_document(found.manager)
        document["Spec"] |= {"Name": _host_spec_name(found.view.node), "Role": manager["Spec"]["Role"]}
        document |= {key: manager[key] for key in manager.keys() & {"ManagerStatus"}}
    return document


def _host_spec_name(node: types.Node) -> str:
    return f"{node.hostname} (manager and worker)"


def _generic(capabilities: types.NodeCapabilities) -> Iterator[Document]:
    for resource in capabilities.generic_resources:
        for name in resource.names:
            yield {"NamedResourceSpec": {"Kind": resource.kind, "Value": name}}
        if resource.count:
            yield {"DiscreteResourceSpec": {"Kind": resource.kind, "Value": resource.count}}


def join_address(manager: types.Node) -> str:
    """Return the manager's bootstrap address (not its API address), as `docker swarm join-token` prints."""
    return manager.bootstrap_address or manager.address


def node_update(
    ref: str, version: int, document: object, current: types.Node, manager: types.Node | None = None
) -> control.UpdateNodeRequest:
    """Build the request that changes the node `current` to match `document`, a complete Docker NodeSpec.

    `ref` is how the client referred to the node. `manager` shares its host and its name.
    """
    body = Fields(document)
    labels = body.labels("Labels")
    request = control.UpdateNodeRequest(
        ref=current.meta.id,
        labels=labels,
        remove_labels=[name for name in current.labels if name not in labels],
        version=version,
    )
    if availability := body.text("Availability"):
        request.availability = _parse_choice(_AVAILABILITIES, availability, "availability")
    role = _parse_choice(_ROLES, body.text("Role"), "role")
    name = body.text("Name")
    if manager is None:
        if role != (current.desired_role or current.role):
            request.role = role
    elif role != manager.role and (ref == current.hostname or name == _host_spec_name(current)):
        request.ref, request.role = current.hostname, role
    if name not in ("", current.hostname, _host_spec_name(current)):
        raise InvalidArgument("a node's name is its hostname", hint="Omit Name, or use a label.")
    body.ignore("Id", "Version")  # dashboards repeat the node's identity
    reject_unread_fields(body, "nodes")
    return request


def _parse_choice(known: Mapping[str, V], name: str, what: str) -> V:
    if (value := known.get(name.lower())) is None:
        raise InvalidArgument(f"unknown node {what} {name!r}", hint=f"Use {', '.join(known)}.")
    return value
