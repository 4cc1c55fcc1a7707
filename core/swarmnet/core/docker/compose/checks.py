"""The checks of a stack that need no manager, shared by `stack config` and `stack deploy`."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.compose.plan import Plan
from swarmnet.core.docker.compose.stack import Stack
from swarmnet.core.docker.networks import network_request
from swarmnet.core.docker.objects import Document
from swarmnet.core.docker.service_request import ServiceRequest, service_request
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.addressing.networks import check_policy_applies, check_request
from swarmnet.core.network.rules import policy
from swarmnet.core.orchestrator.fixed_addresses import check_single_task, ignored_warning
from swarmnet.core.orchestrator.mounts import check_options
from swarmnet.core.orchestrator.rule_warnings import network_warnings, service_warnings

_UNNAMED: Final = "STACK"
"""The name of a stack that is checked without being deployed."""
_PREFIX: Final = f"{_UNNAMED}_"
_POLICY_OPTIONS: Final = (policy.OPTION, policy.RULES_OPTION)


def service_requests(plan: Plan, ids: Mapping[str, str]) -> Iterator[ServiceRequest]:
    """Yield the request for each service, or raise InvalidArgument. `ids` is as in `Plan.services`."""
    for document in plan.services(ids):
        with _naming(f"service {document['Name']}"):
            request = service_request(document)
            request.spec.addresses.extend(plan.addresses(request.spec.name))
            for mount in request.spec.mounts:
                check_options(mount)
        yield request


def network_requests(plan: Plan) -> Iterator[control.CreateNetworkRequest]:
    """Yield the request for each of the stack's own networks, or raise InvalidArgument."""
    for document in plan.networks():
        with _naming(f"network {document['Name']}"):
            request = network_request(document)
            check_request(request)
        yield request


def stack_warnings(plan: Plan, requests: Sequence[ServiceRequest], deployed: Collection[str]) -> list[str]:
    """Return the warnings about a stack whose services are `requests` and those already `deployed`."""
    names = {name.lower() for name in (*deployed, *(each.spec.name for each in requests))}

    def exists(name: str) -> bool | None:
        if name.lower() in names:
            return True
        return False if name.startswith(_PREFIX) else None  # in a deploy, the managers know

    warnings = list(plan.warnings())
    for request in requests:
        warnings += [f"service {request.spec.name}: {each}" for each in request.warnings]
        warnings += service_warnings(request.spec, exists)
        try:
            check_single_task(spec := request.spec)
        except InvalidArgument as error:
            warnings += [ignored_warning(spec.name, each.address, error.message) for each in spec.addresses]
    for network in network_requests(plan):
        try:
            warnings += network_warnings(network, exists)
        except InvalidArgument as error:  # a deploy leaves the rules of another owner's network alone
            warnings.append(f"network {network.name}: {error.message}")
    return warnings


def check_stack(stack: Stack) -> list[str]:
    """Return the warnings of a first deploy. Raise InvalidArgument if it would refuse a rule or a label.

    Any other error is only a warning, because the files may be part of a stack, such as an override file.
    """
    try:
        return _check(stack)
    except InvalidArgument as error:
        services = {name: _rules_only(each) for name, each in stack.services.items()}
        networks = {name: _rules_only_network(each) for name, each in stack.objects["networks"].items()}
        warnings = _check(Stack(services, Stack().objects | {"networks": networks}))
        return [*warnings, f"a deploy of only these files would fail: {error.message}"]


def _rules_only(service: Document) -> Document:
    kept = {key: service[key] for key in ("labels", "networks", "ports") if key in service}
    return kept | {"image": "host", "deploy": {"labels": service.get("deploy", {}).get("labels", {})}}


def _rules_only_network(network: Document) -> Document:
    options = {key: each for key, each in network.get("driver_opts", {}).items() if key in _POLICY_OPTIONS}
    return {key: network[key] for key in ("attachable", "external", "name") if key in network} | {
        "driver_opts": options
    }


def _check(stack: Stack) -> list[str]:
    plan = Plan(_UNNAMED, stack)
    requests = list(service_requests(plan, {}))
    for network in map(_network, network_requests(plan)):
        with _naming(f"network {network.name}"):
            check_policy_applies(network)
    for kind in ("secrets", "configs"):
        list(plan.blobs(kind))
    for spec in (each.spec for each in requests):
        for position, rule in enumerate(spec.allow_from, 1):
            if not any(_may_be_same(rule.network, each) for each in spec.networks):
                with policy.at_position(position):
                    policy.check_network(rule, spec.name, plan.name, spec.networks)
    return stack_warnings(plan, requests, ())


def _may_be_same(first: str, second: str) -> bool:
    """Report whether two networks have the same name for some name of the stack."""
    own, other = sorted((first, second), key=lambda name: not name.startswith(_PREFIX))
    return own.startswith(_PREFIX) and not other.startswith(_PREFIX) and other.endswith(own[len(_UNNAMED) :])


def _network(request: control.CreateNetworkRequest) -> types.Network:
    return types.Network(
        name=request.name,
        options=request.options,
        labels=request.labels,
        attachable=request.attachable,
        scope="swarm",
    )


@contextmanager
def _naming(what: str) -> Iterator[None]:
    try:
        yield
    except InvalidArgument as error:
        raise InvalidArgument(f"{what}: {error.message}", hint=error.hint) from None
