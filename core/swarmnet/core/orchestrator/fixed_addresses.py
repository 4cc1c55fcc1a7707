"""Fixed addresses: which services may have one, and which services and tasks hold one."""

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.addressing.addresses import bare
from swarmnet.core.orchestrator.slots.updates import specs_held
from swarmnet.core.orchestrator.tasks import is_ended


def check_single_task(spec: types.ServiceSpec) -> None:
    """Raise InvalidArgument if the service could run two tasks at once, which rules out a fixed address."""
    if spec.mode != types.SERVICE_MODE_REPLICATED or spec.replicas > 1:
        raise InvalidArgument(
            "a fixed address needs replicated mode and at most one replica",
            hint="Run one replica, or remove the address and use the service's name.",
        )
    for policy, what in ((spec.update, "update"), (spec.rollback, "rollback")):
        if policy.order == types.UPDATE_ORDER_START_FIRST:
            raise InvalidArgument(
                f"a fixed address rules out the {what} order start-first, which runs two tasks",
                hint=f"Use --{what}-order stop-first, or set {what}_config.order in a stack file.",
            )


def reserved_by(service: types.Service) -> list[tuple[str, str]]:
    """Return the network id and address of each reservation, including those for an automatic rollback."""
    return sorted(
        {(each.network, each.address) for spec in specs_held(service) for each in spec.addresses[:]}
    )


def has_address(task: types.Task, network_id: str, address: str) -> bool:
    """Report whether a task or attachment was given the address. It may have ended since."""
    return any(each.network_id == network_id and bare(each.address) == address for each in task.attachments)


def uses_address(task: types.Task, fixed: types.FixedAddress) -> bool:
    return not is_ended(task) and has_address(task, fixed.network, fixed.address)


def ignored_warning(service_name: str, address: str, reason: str) -> str:
    return f"service {service_name} does not get the address {address}: {reason}"
