"""Attachments: commands of `swarmnet run` and standalone containers that join an attachable network.

An attachment owns a stored endpoint, and keeps its workload in the endpoint's owner data. Clients and workers
see it as a task of no service, which `task_view` builds.

It can have no secrets or configs: a worker gets only those that an operator has given to a service.
"""

from collections.abc import Iterable
from typing import Final

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.rules import policy

_RESOURCES: Final = "env mounts limits ulimits sysctls dns oom_score_adj"
_PROCESS: Final = "user groups workdir entrypoint init no_init health stop_signal stop_grace_period"
_PRIVILEGES: Final = "cap_add cap_drop no_new_privileges read_only container_labels"
RUN_SPEC_FIELDS: Final = frozenset(" ".join((_RESOURCES, _PROCESS, _PRIVILEGES)).split())
"""The ServiceSpec fields that the command of `swarmnet run` may set."""
EXTERNAL_IMAGE: Final = "@external"
"""The image of an attachment whose container another runtime runs. No real image can have this name."""
HOLDER_IMAGE: Final = "swarmnet-holder:1"
_OWNER_KIND: Final = "attachment"
_WORKLOAD_FIELDS: Final = frozenset(types.AttachedWorkload.DESCRIPTOR.fields_by_name)


def is_external(task: types.Task) -> bool:
    """Report whether the task stands for another runtime's container, for which a worker runs nothing."""
    return not task.service_id and task.spec.image == EXTERNAL_IMAGE


def is_holder(task: types.Task) -> bool:
    return not task.service_id and task.spec.image == HOLDER_IMAGE


def kind_of(task: types.Task) -> dispatcher.TaskKind.ValueType:
    """Return the kind of a stored task, which its service and image imply."""
    if task.service_id:
        return dispatcher.TASK_KIND_SERVICE
    if is_external(task):
        return dispatcher.TASK_KIND_LEASE
    # Earlier releases stored holders of users' containers. As commands, they would be ended as abandoned.
    return dispatcher.TASK_KIND_UNSPECIFIED if is_holder(task) else dispatcher.TASK_KIND_COMMAND


def attached_spec(networks: Iterable[types.Network]) -> types.ServiceSpec:
    """Return a service spec that represents all attached containers in network policy.

    It is on every attachable network, and has each one's allow-from rules.
    """
    spec = types.ServiceSpec(name=policy.ATTACHED)
    for network in sorted((each for each in networks if each.attachable), key=lambda each: each.name):
        spec.networks.append(network.meta.id)
        for rule in policy.attached_rules(network):
            rule.network = network.name
            spec.allow_from.append(rule)
    return spec


def task_view(endpoint: object) -> types.Task | None:
    """Return an attachment's endpoint as a task. Return None for any other object."""
    if not isinstance(endpoint, types.NetworkEndpoint) or endpoint.owner.kind != _OWNER_KIND:
        return None
    workload = types.AttachedWorkload.FromString(endpoint.owner.data)
    fields = {field.name: value for field, value in workload.ListFields()}
    return types.Task(
        meta=endpoint.meta, node_id=endpoint.node_id, attachments=[endpoint.interface], **fields
    )


def owner_of(view: types.Task) -> types.EndpointOwner:
    """Pack the spec and status of a network attachment's task into the owner record of its endpoint."""
    fields = {field.name: value for field, value in view.ListFields() if field.name in _WORKLOAD_FIELDS}
    return types.EndpointOwner(kind=_OWNER_KIND, data=types.AttachedWorkload(**fields).SerializeToString())
