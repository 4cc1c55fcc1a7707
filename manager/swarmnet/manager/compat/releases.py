"""Rejection of service and network options that a node of an older release would misread."""

from collections.abc import Iterable, Iterator
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled, managers_without
from swarmnet.core.compat.version import describe_node, format_version
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.network.addressing.ipam import allocatable_range
from swarmnet.core.network.addressing.networks import lanes_of
from swarmnet.core.network.rules import policy
from swarmnet.core.network.rules.extra_hosts import HOST_GATEWAY
from swarmnet.core.orchestrator import contents
from swarmnet.core.orchestrator.constraints import parse_constraints
from swarmnet.core.orchestrator.image_names import HOST
from swarmnet.core.orchestrator.log_options import has_attributes
from swarmnet.core.orchestrator.modes import is_job
from swarmnet.core.orchestrator.node_features import required_features
from swarmnet.core.orchestrator.templates import has_templates
from swarmnet.core.store.state import State, Transaction

_KEYS: Final = ("node.id", "node.hostname", "node.role", "node.labels.")
"""The constraint keys of 0.1.0. Any other key makes its control loops fail for all services."""


def check_managers(transaction: Transaction, spec: types.ServiceSpec) -> None:
    """Raise FailedPrecondition, if a node's release lacks an option in the spec."""
    _check(transaction, _newer_options(transaction, spec))
    if spec.allow_from:
        require_feature(transaction, Feature.NETWORK_POLICY)
    _check_sources(transaction, spec.allow_from)
    check_restrictions(transaction, spec)
    check_extra_hosts(transaction, spec)
    if spec.endpoint.prefer_local or any(
        each.host_ip or each.keep_client_address for each in spec.endpoint.ports
    ):
        require_feature(transaction, Feature.ROUTING_OPTIONS)
    if _has_new_placement_keys(spec):
        require_feature(transaction, Feature.PLACEMENT_KEYS)


def check_restrictions(view: State | Transaction, spec: types.ServiceSpec) -> None:
    """Raise FailedPrecondition if a node would ignore an option that restricts the service's tasks."""
    if any(each.volume_subpath for each in spec.mounts):
        require_feature(view, Feature.VOLUME_SUBPATHS)
    if spec.addresses:
        require_feature(view, Feature.FIXED_ADDRESSES)
    if spec.stateful:
        require_feature(view, Feature.STATEFUL)
    if spec.allow_to or spec.egress_policy:
        require_feature(view, Feature.EGRESS_RULES)
    if any(each.allow_from for each in spec.endpoint.ports):
        require_feature(view, Feature.PORT_SOURCES)


def check_extra_hosts(transaction: Transaction, spec: types.ServiceSpec) -> None:
    """Raise FailedPrecondition if a worker would fail to parse one of the spec's extra hosts."""
    if any(each.endswith(f":{HOST_GATEWAY}") for each in spec.dns.hosts):
        require_feature(transaction, Feature.HOST_GATEWAY)


def check_log_attributes(
    transaction: Transaction, spec: types.ServiceSpec, before: types.ServiceSpec | None = None
) -> None:
    """Raise FailedPrecondition if a spec gains log attributes that an older worker's processes would reject.

    A Docker engine accepts them under any release, and the scheduler finds its node.
    """
    if not has_attributes(spec.log_driver) or is_enabled(transaction, Feature.LOG_ATTRIBUTES):
        return
    if (
        before is not None
        and has_attributes(before.log_driver)
        and (spec.image == HOST) == (before.image == HOST)
    ):
        return
    workers = [each for each in transaction.scan(types.Node) if each.role == types.ROLE_WORKER]
    has_engine = any("docker" in each.capabilities.executors for each in workers)
    if spec.image == HOST or (workers and not has_engine):
        require_feature(transaction, Feature.LOG_ATTRIBUTES)


def _check_sources(transaction: Transaction, rules: Iterable[types.AllowRule]) -> None:
    if any(policy.source_stack(rule.source) for rule in rules):
        require_feature(transaction, Feature.STACK_SOURCES)


def _has_new_placement_keys(spec: types.ServiceSpec) -> bool:
    """Report whether a constraint or preference would make the control loops of 0.2.0 fail."""
    return any(not each.startswith("spread=node.labels.") for each in spec.placement_preferences) or any(
        each.key == "node.ip" or not each.text.lstrip().startswith(each.key)
        for each in parse_constraints(spec.constraints)
    )


def require_feature(view: State | Transaction, feature: Feature) -> None:
    """Raise FailedPrecondition if the cluster version is too low for the feature."""
    if not is_enabled(view, feature):
        raise FailedPrecondition(
            f"{feature.summary} needs release {format_version(feature.since)}.0 or later on every node",
            hint="Run `swarmnet doctor` to find the older nodes, and upgrade or remove them.",
        )


def check_managers_of_network(transaction: Transaction, network: types.Network) -> None:
    """Raise FailedPrecondition if the network has an option that an older node would ignore."""
    if policy.mode_of(network.options) is not policy.Mode.OFF or policy.RULES_OPTION in network.options:
        require_feature(transaction, Feature.NETWORK_POLICY)
    _check_sources(transaction, policy.attached_rules(network))
    if lanes_of(network.options):
        require_feature(transaction, Feature.LANES)
    if any(
        allocatable_range(each) != allocatable_range(types.Subnet(cidr=each.cidr)) for each in network.subnets
    ):
        _check(transaction, ["reserved addresses"])


def _check(transaction: Transaction, new: Iterable[str]) -> None:
    if not is_enabled(transaction, Feature.SPEC_OPTIONS) and (options := sorted(set(new))):
        node = managers_without(transaction, Feature.SPEC_OPTIONS)[0]
        raise FailedPrecondition(
            f"manager {describe_node(node)} does not support {', '.join(options)}",
            hint=f"Upgrade it to {format_version(Feature.SPEC_OPTIONS.since)}.0 or later. If it is gone, "
            "remove it: `swarmnet node rm`.",
        )


def _newer_options(transaction: Transaction, spec: types.ServiceSpec) -> Iterator[str]:
    yield from required_features(spec)
    for constraint in parse_constraints(spec.constraints):
        if not constraint.key.startswith(_KEYS):
            yield f"constraints by {constraint.key}"
    if is_job(spec):
        yield "jobs"
    if spec.reservations.generic:
        yield "generic resources"
    if has_templates(spec) or any(contents.templates(transaction, spec)):
        yield "templates"
