"""What a service's specification must be like, and the defaults of what it leaves out."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from google.protobuf.duration_pb2 import Duration

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.ids import check_name
from swarmnet.core.limits import MAX_REPLICAS, RESTART_DELAY_S, STOP_GRACE_PERIOD_S, UPDATE_MONITOR_S
from swarmnet.core.orchestrator.modes import MODES, REPLICATED, is_job
from swarmnet.core.orchestrator.processes import unsupported_options
from swarmnet.manager.control.specs.task_privileges import check_privileges
from swarmnet.manager.control.specs.task_spec import check_task, check_texts, check_time
from swarmnet.manager.control.specs.templates import sample
from swarmnet.manager.orchestrator.constraints import parse_constraints
from swarmnet.manager.orchestrator.scheduler_filters import has_image
from swarmnet.manager.orchestrator.scheduler_usage import parse_preference

HOST_IMAGE: Final = "host"


def checked(spec: types.ServiceSpec) -> types.ServiceSpec:
    """A copy with the defaults filled in. InvalidArgument names what is wrong."""
    out = types.ServiceSpec()
    out.CopyFrom(spec)
    check_texts(out)
    check_name(out.name, "service")
    if not out.image:
        raise InvalidArgument(
            f"service {out.name} has no image", hint='Name an image; "host" stands for the host\'s programs.'
        )
    _check_mode(out)
    _check_environment(out.env)
    parse_constraints(out.constraints)
    for preference in out.placement_preferences:
        parse_preference(preference)
    check_task(sample(out))
    check_privileges(out)
    _check_policy(out.update, "update")
    _check_policy(out.rollback, "rollback")
    _check_endpoint(out)
    _fill(
        out.stop_grace_period,
        "stop grace period",
        STOP_GRACE_PERIOD_S,
        given=out.HasField("stop_grace_period"),
    )
    _fill(out.restart.delay, "restart delay", RESTART_DELAY_S, given=out.restart.HasField("delay"))
    check_time(out.restart.window, "restart window")
    return out


def _check_policy(policy: types.UpdatePolicy, what: str) -> None:
    """InvalidArgument for what cannot be so. Defaults are filled in."""
    if not policy.HasField("parallelism"):
        policy.parallelism = 1
    _fill(policy.delay, f"{what} delay", 0, given=policy.HasField("delay"))
    _fill(policy.monitor, f"{what} monitor time", UPDATE_MONITOR_S, given=policy.HasField("monitor"))
    if not 0 <= policy.max_failure_ratio <= 1:
        raise InvalidArgument(
            f"a {what} failure ratio of {policy.max_failure_ratio:g}", hint="Use a number from 0 to 1."
        )
    if what == "rollback" and policy.failure_action == types.FAILURE_ACTION_ROLLBACK:
        raise InvalidArgument("a rollback cannot be rolled back", hint="Use pause or continue.")


def _check_endpoint(spec: types.ServiceSpec) -> None:
    """InvalidArgument for a mode that does not go with the ports. Which ports are published is the mesh's to
    check."""
    ingress = any(port.mode == types.PUBLISH_MODE_INGRESS for port in spec.endpoint.ports)
    if ingress and spec.endpoint.mode == types.ENDPOINT_MODE_DNSRR:
        raise InvalidArgument(
            "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
            hint="Publish it in host mode: --publish published=8080,target=80,mode=host.",
        )


def _check_mode(spec: types.ServiceSpec) -> None:
    if spec.max_concurrent and spec.mode != types.SERVICE_MODE_REPLICATED_JOB:
        raise InvalidArgument(
            "max-concurrent can only be used with replicated-job mode", hint="Leave --max-concurrent out."
        )
    if is_job(spec):
        _check_job(spec)
    if spec.mode in REPLICATED:
        check_replicas(spec.replicas)
    elif spec.mode not in MODES.values():
        raise InvalidArgument(f"unknown service mode {spec.mode}", hint=f"Use {', '.join(MODES)}.")
    elif spec.replicas:
        raise InvalidArgument(
            "replicas can only be used with replicated mode", hint="Leave --replicas out of a global service."
        )
    elif spec.max_replicas_per_node:
        raise InvalidArgument(
            "a global service has one task on each node", hint="Leave --replicas-max-per-node out."
        )


def _check_job(spec: types.ServiceSpec) -> None:
    """InvalidArgument for what a job has no use for, if it was said."""
    if spec.restart.condition == types.RESTART_CONDITION_ANY:
        spec.restart.condition = types.RESTART_CONDITION_ON_FAILURE
    for policy, what in ((spec.update, "update"), (spec.rollback, "rollback")):
        usual = types.UpdatePolicy()
        _check_policy(usual, what)
        if policy != types.UpdatePolicy() and policy != usual:
            raise InvalidArgument(
                f"a job has no {what} policy: an update runs all of it anew",
                hint=f"Leave the --{what}-* options out.",
            )


def check_replicas(replicas: int) -> None:
    if replicas > MAX_REPLICAS:
        raise InvalidArgument(
            f"{replicas} replicas are above the limit of {MAX_REPLICAS}", hint="Ask for fewer replicas."
        )


def _check_environment(env: Sequence[str]) -> None:
    for entry in env:
        key, equals, _ = entry.partition("=")
        if not key or not equals:
            raise InvalidArgument(
                f"environment entry {key!r} is not KEY=value", hint="Write it as --env KEY=value."
            )


def _fill(duration: Duration, what: str, default_s: float, *, given: bool) -> None:
    if not given:
        duration.FromNanoseconds(int(default_s * 1e9))
    else:
        check_time(duration, what)


def check_own_health(spec: types.ServiceSpec) -> None:
    """InvalidArgument for times of a check that there is not: other images may have one of their own."""
    if spec.image == HOST_IMAGE and spec.health.ListFields() and not spec.health.test:
        raise InvalidArgument(
            f"image {HOST_IMAGE} has no health check whose times and retries could be changed",
            hint="Name one: --health-cmd COMMAND.",
        )


def check_host_tasks(spec: types.ServiceSpec, before: types.ServiceSpec | None = None) -> None:
    """InvalidArgument for what tasks of the image `host` cannot have, as these are processes on every node.
    What the service had `before` stays: release 0.1.0 accepted it."""
    known = set(unsupported_options(before)) if before is not None and before.image == HOST_IMAGE else set()
    for why in unsupported_options(spec) if spec.image == HOST_IMAGE else ():
        if why not in known:
            raise InvalidArgument(why)


def check_image(image: str, nodes: Iterable[types.Node]) -> None:
    """FailedPrecondition when there are workers up and none of them has the image."""
    workers = [
        each for each in nodes if each.role == types.ROLE_WORKER and each.state == types.NODE_STATE_READY
    ]
    if not workers or any(has_image(each.capabilities, image) for each in workers):
        return
    plain, pinned, _ = image.partition("@")
    if pinned and any(has_image(each.capabilities, plain) for each in workers):
        raise FailedPrecondition(
            f"no node has the image {image}",
            hint=f"Nodes have {plain}, of which they know no digest. Ask for that: `docker service create "
            "--no-resolve-image`, `docker stack deploy --resolve-image never`.",
        )
    known = sorted({HOST_IMAGE, *(name for each in workers for name in each.capabilities.images)})
    raise FailedPrecondition(
        f"no node has the image {image}",
        hint=f"`docker save {image} | swarmnet image load --all` puts it there, "
        f"workers with an engine (--docker-host) pull it. There are: {', '.join(known)}.",
    )
