"""The JSON document of `network inspect`."""

from collections.abc import Iterable, Mapping
from typing import Any

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.output.durations import rfc3339
from swarmnet.cli.output.printing import sorted_map
from swarmnet.core.docker.networks import container_document, network_document
from swarmnet.core.network.changes.encrypting import progress_word


def document(network: types.Network, containers: dict[str, Any]) -> Mapping[str, Any]:
    """Return the Docker API's document plus swarmnet's fields. Options stay as given, for `migrate`."""
    return network_document(network, containers) | {
        "Version": {"Index": network.meta.version},
        "Created": rfc3339(network.meta.created_at),
        "Scope": network.scope,
        "Driver": network.driver,
        "Encrypted": network.encrypted,
        "VNI": network.vni,
        "Port": network.port,
        "Index": network.index,
        "PathMTU": network.path_mtu,
        "Options": sorted_map(network.options),
        "Labels": sorted_map(network.labels),
        **({"Encrypting": _encrypting(network)} if network.HasField("encrypting") else {}),
    }


def _encrypting(network: types.Network) -> dict[str, Any]:
    awaited = network.encrypting.awaited
    return {
        "Phase": progress_word(network),
        "WaitingFor": [{"NodeID": e.node_id, "Hostname": e.hostname, "Reason": e.reason} for e in awaited],
    }


def attachments(network: types.Network, tasks: Iterable[types.Task]) -> dict[str, Any]:
    """Return the containers and commands that are attached to a network, by ID."""
    return {
        task.meta.id: container_document(task, each)
        | {"Name": task.spec.hostname, "Aliases": each.names[1:], "NodeID": task.node_id}
        for task in tasks
        if not task.service_id and task.state <= types.TASK_STATE_RUNNING
        for each in task.attachments
        if each.network_id == network.meta.id
    }
