"""Conversion of a Docker API service request to a ServiceSpec.

An unsupported option that affects a task's behaviour or security is rejected by name. One that is only a
convenience produces a warning, which the docker CLI prints.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, TypeVar

from google.protobuf.duration_pb2 import Duration

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.container_request import read_container
from swarmnet.core.docker.json_fields import Fields, reject_unread_fields
from swarmnet.core.docker.option_labels import read_option_labels
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.modes import endless_job_error, is_job

V = TypeVar("V")
_CONDITIONS: Final = {
    "": types.RESTART_CONDITION_ANY,
    "any": types.RESTART_CONDITION_ANY,
    "on-failure": types.RESTART_CONDITION_ON_FAILURE,
    "none": types.RESTART_CONDITION_NONE,
}
_ACTIONS: Final = {
    "": types.FAILURE_ACTION_PAUSE,
    "pause": types.FAILURE_ACTION_PAUSE,
    "continue": types.FAILURE_ACTION_CONTINUE,
    "rollback": types.FAILURE_ACTION_ROLLBACK,
}
_ORDERS: Final = {
    "": types.UPDATE_ORDER_STOP_FIRST,
    "stop-first": types.UPDATE_ORDER_STOP_FIRST,
    "start-first": types.UPDATE_ORDER_START_FIRST,
}
_ENDPOINTS: Final = {
    "": types.ENDPOINT_MODE_VIP,
    "vip": types.ENDPOINT_MODE_VIP,
    "dnsrr": types.ENDPOINT_MODE_DNSRR,
}
_PROTOCOLS: Final = {
    "": types.PORT_PROTOCOL_TCP,
    "tcp": types.PORT_PROTOCOL_TCP,
    "udp": types.PORT_PROTOCOL_UDP,
}
_PUBLISHING: Final = {
    "": types.PUBLISH_MODE_INGRESS,
    "ingress": types.PUBLISH_MODE_INGRESS,
    "host": types.PUBLISH_MODE_HOST,
}


@dataclass(frozen=True, slots=True)
class ServiceRequest:
    """A parsed service request. `as_given` is the original JSON, which managers store for clients."""

    spec: types.ServiceSpec
    as_given: bytes
    warnings: tuple[str, ...]


def service_request(document: object) -> ServiceRequest:
    """Parse a request to create or update a service. Raise InvalidArgument for unsupported options."""
    body, spec = Fields(document), types.ServiceSpec()
    warnings: list[str] = []
    spec.name = body.text("Name")
    spec.labels.update(body.labels("Labels"))
    _read_mode(spec, body.fields("Mode"))
    template = body.fields("TaskTemplate")
    warnings += read_container(spec, template.fields("ContainerSpec"))
    _read_template(spec, template)
    _read_networks(spec, [*template.objects("Networks"), *body.objects("Networks")])
    for name, into in (("UpdateConfig", spec.update), ("RollbackConfig", spec.rollback)):
        if body.has(name):
            _read_policy(into, body.fields(name))
    _read_endpoint(spec, body.fields("EndpointSpec"))
    warnings += read_option_labels(spec)
    as_given = json.dumps(body.document(), separators=(",", ":")).encode()
    body.ignore("registryId")  # a dashboard's private field, which the Docker engine drops too
    reject_unread_fields(body, "services")
    return ServiceRequest(spec, as_given, tuple(warnings))


def choice(known: dict[str, V], word: str, what: str) -> V:
    if word not in known:
        raise InvalidArgument(
            f"invalid service spec: {what} cannot be {word!r}", hint=f"Use {', '.join(filter(None, known))}."
        )
    return known[word]


def read_duration(into: Duration, fields: Fields, name: str) -> None:
    """Read a duration in nanoseconds into `into`. An unset field leaves the managers' default in effect."""
    if (found := fields.optional_number(name)) is not None:
        into.FromNanoseconds(found)


def _read_template(spec: types.ServiceSpec, template: Fields) -> None:
    resources = template.fields("Resources")
    for name, into in (("Limits", spec.limits), ("Reservations", spec.reservations)):
        amounts = resources.fields(name)
        into.nano_cpus, into.memory_bytes = amounts.number("NanoCPUs"), amounts.number("MemoryBytes")
        into.pids = amounts.number("Pids")
        for generic in amounts.objects("GenericResources"):
            wanted = generic.fields("DiscreteResourceSpec")
            if kind := wanted.text("Kind"):
                into.generic[kind] = wanted.count("Value")
    if (swap := resources.optional_number("SwapBytes")) is not None:
        spec.limits.swap_bytes = swap
    if (swappiness := resources.optional_count("MemorySwappiness")) is not None:
        spec.limits.swappiness = swappiness
    if template.has("RestartPolicy"):
        restart = template.fields("RestartPolicy")
        condition = restart.text("Condition")
        if is_job(spec) and condition == "any":
            raise endless_job_error()
        spec.restart.condition = choice(_CONDITIONS, condition, "RestartPolicy.Condition")
        read_duration(spec.restart.delay, restart, "Delay")
        read_duration(spec.restart.window, restart, "Window")
        spec.restart.max_attempts = restart.count("MaxAttempts")
    placement = template.fields("Placement")
    spec.constraints.extend(placement.texts("Constraints"))
    for preference in placement.objects("Preferences"):
        spread = preference.fields("Spread").text("SpreadDescriptor")
        spec.placement_preferences.append(f"spread={spread}")
    spec.max_replicas_per_node = placement.count("MaxReplicas")
    platforms = (f"{each.text('OS')}/{each.text('Architecture')}" for each in placement.objects("Platforms"))
    spec.platforms.extend(dict.fromkeys(platforms))
    spec.force_update = template.count("ForceUpdate")
    if template.text("Runtime") not in ("", "container"):
        raise InvalidArgument("only the container runtime is supported, not plugin services")
    driver = template.fields("LogDriver")
    name, options = driver.text("Name"), driver.labels("Options")
    if name or options:
        spec.log_driver.CopyFrom(types.LogDriver(name=name, options=options))


def _read_networks(spec: types.ServiceSpec, networks: Iterable[Fields]) -> None:
    for each in networks:
        target, aliases = each.text("Target"), each.texts("Aliases")
        spec.networks.append(target)
        if aliases:
            spec.aliases.add(network=target, names=aliases)


def _read_mode(spec: types.ServiceSpec, mode: Fields) -> None:
    if sum(map(mode.has, ("Replicated", "Global", "ReplicatedJob", "GlobalJob"))) > 1:
        raise InvalidArgument("invalid service spec: it has more than one mode", hint="Keep one of them.")
    if mode.has("Global"):
        spec.mode = types.SERVICE_MODE_GLOBAL
        mode.fields("Global")
    elif mode.has("GlobalJob"):
        spec.mode = types.SERVICE_MODE_GLOBAL_JOB
        mode.fields("GlobalJob")
    elif mode.has("ReplicatedJob"):
        spec.mode = types.SERVICE_MODE_REPLICATED_JOB
        job = mode.fields("ReplicatedJob")
        spec.max_concurrent = job.count("MaxConcurrent") or 1
        total = job.optional_count("TotalCompletions")
        spec.replicas = spec.max_concurrent if total is None else total
    else:
        replicas = mode.fields("Replicated").optional_count("Replicas")
        spec.replicas = 1 if replicas is None else replicas


def _read_policy(into: types.UpdatePolicy, policy: Fields) -> None:
    into.parallelism = policy.count("Parallelism")
    read_duration(into.delay, policy, "Delay")
    if monitor := policy.number("Monitor"):
        into.monitor.FromNanoseconds(monitor)
    into.failure_action = choice(_ACTIONS, policy.text("FailureAction"), "FailureAction")
    into.max_failure_ratio = policy.ratio("MaxFailureRatio")
    into.order = choice(_ORDERS, policy.text("Order"), "Order")


def _read_endpoint(spec: types.ServiceSpec, endpoint: Fields) -> None:
    spec.endpoint.mode = choice(_ENDPOINTS, endpoint.text("Mode"), "EndpointSpec.Mode")
    for port in endpoint.objects("Ports"):
        port.ignore("Name")  # only a description, which clients get back
        spec.endpoint.ports.add(
            published=_port(port.number("PublishedPort")),
            target=_port(port.number("TargetPort")),
            protocol=choice(_PROTOCOLS, port.text("Protocol").lower(), "the protocol of a port"),
            mode=choice(_PUBLISHING, port.text("PublishMode").lower(), "PublishMode"),
        )


def _port(number: int) -> int:
    if not 0 <= number < 1 << 16:
        raise InvalidArgument(f"invalid port {number}", hint="Use a port from 1 to 65535.")
    return number
