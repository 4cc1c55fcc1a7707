"""Nodes, as docker's clients read and change them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, TypeVar

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.filters import Choices, Tests, has_label
from swarmnet.core.docker.objects import Document, meta, ordered, word
from swarmnet.core.docker.reading import Fields, refuse_rest
from swarmnet.core.docker.refusals import in_dockers_words
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.hostport import host_of

V = TypeVar("V", bound=int)
_ROLES: Final = {"manager": types.ROLE_MANAGER, "worker": types.ROLE_WORKER}
_AVAILABILITIES: Final = {
    "active": types.AVAILABILITY_ACTIVE,
    "pause": types.AVAILABILITY_PAUSE,
    "drain": types.AVAILABILITY_DRAIN,
}
_REACHABILITY: Final = {"Unreachable": "unreachable"}

TESTS: Final[Tests[Document]] = {
    "id": lambda each, value: each["ID"].startswith(value),
    "name": lambda each, value: each["Description"]["Hostname"].startswith(value),
    "role": lambda each, value: each["Spec"]["Role"] == value.lower(),
    "membership": lambda each, value: value.lower() == "accepted",
    "node.label": lambda each, value: has_label(each["Spec"]["Labels"], value),
    "label": lambda each, value: has_label(each["Description"]["Engine"].get("Labels", {}), value),
}
CHOICES: Final[Choices] = {"role": tuple(_ROLES), "membership": ("accepted", "pending")}


def node_document(view: control.NodeView, root_pem: str = "") -> Document:
    node, can = view.node, view.node.capabilities
    role = "manager" if node.role == types.ROLE_MANAGER else "worker"
    document = meta(node.meta) | {
        "Spec": {
            "Labels": ordered(node.labels),
            "Role": role,
            "Availability": word(types.Availability, node.availability, "AVAILABILITY_"),
        },
        "Description": {
            "Hostname": node.hostname,
            "Platform": {"Architecture": can.architecture, "OS": can.os or "linux"},
            "Resources": {
                "NanoCPUs": can.nano_cpus,
                "MemoryBytes": can.memory_bytes,
                **({"GenericResources": list(_generic(can))} if can.generic_resources else {}),
            },
            "Engine": {
                "EngineVersion": "swarmnet",
                "Plugins": [{"Type": "Network", "Name": "overlay"}],
                **({"Labels": ordered(can.engine_labels)} if can.engine_labels else {}),
            },
            "TLSInfo": {"TrustRoot": root_pem},
        },
        "Status": {
            "State": word(types.NodeState, node.state, "NODE_STATE_"),
            "Addr": node.data_path_address or host_of(node.address),
        },
    }
    if node.message:
        document["Status"]["Message"] = in_dockers_words(node.message)
    if view.manager_status:
        document["ManagerStatus"] = {
            "Leader": view.manager_status == "Leader",
            "Reachability": _REACHABILITY.get(view.manager_status, "reachable"),
            "Addr": join_address(node),
        }
    return document


def _generic(can: types.NodeCapabilities) -> Iterator[Document]:
    for resource in can.generic_resources:
        for name in resource.names:
            yield {"NamedResourceSpec": {"Kind": resource.kind, "Value": name}}
        if resource.count:
            yield {"DiscreteResourceSpec": {"Kind": resource.kind, "Value": resource.count}}


def join_address(manager: types.Node) -> str:
    """The address that `docker swarm join-token` prints. Its port is not the one of the managers' API."""
    return manager.bootstrap_address or manager.address


def node_update(ref: str, version: int, document: object, now: types.Node) -> control.UpdateNodeRequest:
    """The changes that make the node `now` what the document says, which always describes the whole node."""
    body = Fields(document)
    labels = body.labels("Labels")
    request = control.UpdateNodeRequest(
        ref=ref,
        labels=labels,
        remove_labels=[name for name in now.labels if name not in labels],
        version=version,
    )
    if availability := body.text("Availability"):
        request.availability = _one_of(_AVAILABILITIES, availability, "availability")
    role = _one_of(_ROLES, body.text("Role"), "role")
    if role != (now.desired_role or now.role):
        request.role = role
    body.ignore("Name", "Id", "Version")  # dashboards say again which node they mean
    refuse_rest(body, "nodes")
    return request


def _one_of(known: Mapping[str, V], word_: str, what: str) -> V:
    if (value := known.get(word_.lower())) is None:
        raise InvalidArgument(f"unknown {what} {word_!r}", hint=f"Use {', '.join(known)}.")
    return value
