"""The schema of the replicated state: its indexes, conflict keys and audit events.

Only this module knows all of them. A reader imports just the index that it needs and calls
`state.get_index(Index)`, so the network can use the store without depending on the orchestrator.
"""

from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.audit import Audit
from swarmnet.core.identity.clients import client_conflict_keys
from swarmnet.core.network.addressing.addresses import TakenAddresses
from swarmnet.core.network.addressing.numbering import Numbering
from swarmnet.core.network.index import EndpointIndex
from swarmnet.core.orchestrator.last_rules import LastRules
from swarmnet.core.orchestrator.placement import Placement, node_conflict_keys
from swarmnet.core.orchestrator.references import References, service_conflict_keys
from swarmnet.core.orchestrator.slots.volumes.homes import Homes
from swarmnet.core.orchestrator.task_endpoints import (
    index_stored,
    index_task,
    lease_task_addresses,
    lease_virtual_addresses,
    stored_conflict_keys,
    task_conflict_keys,
)
from swarmnet.core.store.state import Schema, State

SCHEMA: Final = Schema(
    indexes={
        Numbering: {"network": Numbering.replace_network, "node": Numbering.replace_node},
        References: {"service": References.replace},
        Placement: {"task": Placement.replace, "endpoint": Placement.replace_attachment},
        LastRules: {"service": LastRules.replace_service, "task": LastRules.replace_task},
        Homes: {"node": Homes.replace_node, "service": Homes.replace_service, "task": Homes.replace_task},
        EndpointIndex: {
            "network": EndpointIndex.replace_network,
            "task": index_task,
            "endpoint": index_stored,
        },
        TakenAddresses: {
            "network": TakenAddresses.replace_network,
            "service": lease_virtual_addresses,
            "task": lease_task_addresses,
            "endpoint": TakenAddresses.replace_stored,
        },
    },
    conflict_keys={
        "node": node_conflict_keys,
        "service": service_conflict_keys,
        "task": task_conflict_keys,
        "endpoint": stored_conflict_keys,
        "client": client_conflict_keys,
        "scope_secrets": client_conflict_keys,
    },
    audit=Audit,
    saved={"addresses": TakenAddresses, "last_rules": LastRules, "homes": Homes},
)
ENDPOINT_KINDS: Final = (types.Task, types.NetworkEndpoint)
"""The kinds of objects that have endpoints. A loop that follows the endpoint index subscribes to them."""


def new_state() -> State:
    """Return an empty replicated state with all its indexes."""
    return State(SCHEMA)
