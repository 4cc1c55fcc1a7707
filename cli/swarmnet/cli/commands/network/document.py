"""The JSON document of `network inspect`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.output.durations import rfc3339
from swarmnet.cli.output.printing import sorted_map
from swarmnet.core.network.ipam import subnet_document


def document(network: types.Network) -> Mapping[str, Any]:
    return {
        "Name": network.name,
        "Id": network.meta.id,
        "Version": {"Index": network.meta.version},
        "Created": rfc3339(network.meta.created_at),
        "Scope": network.scope,
        "Driver": network.driver,
        "Encrypted": network.encrypted,
        "IPAM": {"Config": [subnet_document(subnet) for subnet in network.subnets]},
        "VNI": network.vni,
        "Port": network.port,
        "Index": network.index,
        "PathMTU": network.path_mtu,
        "Internal": network.internal,
        "Ingress": network.ingress,
        "Attachable": network.attachable,
        "Options": sorted_map(network.options),
        "Labels": sorted_map(network.labels),
    }


def attachments(network: types.Network, tasks: Iterable[types.Task]) -> Mapping[str, Any]:
    """Return the containers and commands that are attached to a network, by ID."""
    return {
        task.meta.id: {
            "Name": task.spec.hostname,
            "Aliases": each.names[1:],
            "NodeID": task.node_id,
            "MacAddress": each.mac,
            "IPv4Address": "" if ":" in each.address else each.address,
            "IPv6Address": each.address if ":" in each.address else each.address_v6,
        }
        for task in tasks
        if not task.service_id and task.state <= types.TASK_STATE_RUNNING
        for each in task.attachments
        if each.network_id == network.meta.id
    }
