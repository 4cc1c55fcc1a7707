"""Output of `service inspect`: docker's JSON document and its --pretty form."""

from collections.abc import Mapping
from typing import Any

from google.protobuf.duration_pb2 import Duration

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.service.view import replicas_text
from swarmnet.cli.output.durations import ago, rfc3339
from swarmnet.cli.output.printing import sorted_map
from swarmnet.cli.parsing.values import port_text
from swarmnet.core.docker.objects import enum_name, overlay
from swarmnet.core.docker.option_labels import STATEFUL
from swarmnet.core.docker.service_document import mount_document, policy_document, spec_document
from swarmnet.core.network.rules import egress_policy
from swarmnet.core.network.rules.policy import format_rule
from swarmnet.core.orchestrator import service_egress
from swarmnet.core.orchestrator.modes import is_job, mode_name


def service_document(view: control_pb2.ServiceView) -> Mapping[str, Any]:
    """Return the Docker API's document, with the specs as the managers store them and "" for unset times."""
    from swarmnet.core.docker import services  # deferred for start-up time

    service, document = view.service, services.service_document(view, status=True, defaults=True)
    for name, spec in (("Spec", service.spec), ("PreviousSpec", service.previous_spec)):
        if name in document:
            stored = spec_document(spec)
            document[name] = overlay(document[name], stored) | {"Labels": stored["Labels"]}
    if view.stateful:
        # Scripts take a service without the label for unprotected, mark it, and then set --stateful=false.
        # The gateway must not add it: Docker's client would send it back as the option.
        document["Spec"]["Labels"][STATEFUL] = "true"
    document["Endpoint"]["Spec"] = document["Spec"]["EndpointSpec"]
    document["ServiceStatus"]["DesiredTasks"] = view.desired
    if service.spec.image_digest:
        document["ImageDigest"] = service.spec.image_digest
    if service.update_status.state:
        document["UpdateStatus"] = {"State": "", "StartedAt": "", "CompletedAt": ""} | document[
            "UpdateStatus"
        ]
    if is_job(service.spec):
        document["JobStatus"]["LastExecution"] = rfc3339(service.run_at)
    return document


def service_summary(view: control_pb2.ServiceView, networks: Mapping[str, str]) -> list[tuple[str, object]]:
    """Return the non-empty lines of `inspect --pretty`. `networks` maps IDs to names."""
    service, spec = view.service, view.service.spec
    status = service.update_status
    lines: list[tuple[str, object]] = [
        ("ID", service.meta.id),
        ("Name", spec.name),
        ("Labels", sorted_map(spec.labels)),
        ("Service Mode", mode_name(spec).capitalize()),
        ("Replicas", replicas_text(view)),
        ("Stateful", _stateful_text(view)),
        ("UpdateStatus", _status_lines(status) if status.state else {}),
        ("Constraints", list(spec.constraints)),
        ("Preferences", list(spec.placement_preferences)),
        ("UpdateConfig", _policy_lines(spec.update, "Update")),
        ("RollbackConfig", _policy_lines(spec.rollback, "Rollback")),
        ("Image", spec.image),
        ("Image Digest", spec.image_digest),
        ("Args", " ".join(spec.command)),
        ("Env", list(spec.env)),
        ("Init", "true" if spec.init else "false" if spec.no_init else ""),
        ("Hosts", list(spec.dns.hosts)),
        ("Mounts", [f"{each.target} ({_mount_text(each)})" for each in spec.mounts]),
        ("Secrets", [f"{each.target} ({each.name})" for each in spec.secrets]),
        ("Configs", [f"{each.target} ({each.name})" for each in spec.configs]),
        ("Health", " ".join(spec.health.test)),
        ("Limits", _resource_lines(spec.limits)),
        ("Reservations", _resource_lines(spec.reservations)),
        ("Networks", [networks.get(each, each) for each in spec.networks]),
        ("Addresses", [f"{e.address} ({networks.get(e.network, e.network)})" for e in spec.addresses]),
        ("Allow From", [format_rule(rule) for rule in spec.allow_from]),
        ("Allow To", [egress_policy.format_rule(rule) for rule in spec.allow_to]),
        ("Egress Policy", service_egress.mode_of(spec).value if spec.allow_to else spec.egress_policy),
        ("Endpoint Mode", enum_name(types.EndpointMode, spec.endpoint.mode, "ENDPOINT_MODE_")),
        ("Endpoint Locality", "prefer-node" if spec.endpoint.prefer_local else ""),
        (
            "Ports",
            [
                port_text(e)
                + " client-address=keep" * e.keep_client_address
                + "".join(f" from={cidr}" for cidr in e.allow_from)
                for e in spec.endpoint.ports
            ],
        ),
    ]
    return [(heading, value) for heading, value in lines if value]


def _stateful_text(view: control_pb2.ServiceView) -> str:
    if view.service.spec.HasField("stateful"):
        return str(view.service.spec.stateful).lower()
    return "true (a single replica with a local volume)" if view.stateful else ""


def _mount_text(mount: types.Mount) -> str:
    subpath = f", subpath {mount.volume_subpath}" if mount.volume_subpath else ""
    return f"{mount_document(mount)['Type']} {mount.source}{subpath}".strip()


def _status_lines(status: types.UpdateStatus) -> Mapping[str, str]:
    lines = {
        "State": enum_name(types.UpdateState, status.state, "UPDATE_STATE_", "_"),
        "Started": ago(status.started_at),
        "Completed": ago(status.completed_at),
        "Message": status.message,
    }
    return {heading: value for heading, value in lines.items() if value}


def _policy_lines(policy: types.UpdatePolicy, what: str) -> Mapping[str, object]:
    document = policy_document(policy)
    return {
        "Parallelism": document["Parallelism"],
        "Delay": _time(policy.delay),
        "On failure": document["FailureAction"],
        "Monitoring Period": _time(policy.monitor),
        "Max failure ratio": document["MaxFailureRatio"],
        f"{what} order": document["Order"],
    }


def _resource_lines(resources: types.Resources) -> Mapping[str, object]:
    lines = {
        "CPU": resources.nano_cpus / 1e9,
        "Memory": f"{resources.memory_bytes / 2**20:g}MiB" if resources.memory_bytes else "",
        "Pids": resources.pids,
        **resources.generic,
    }
    return {heading: value for heading, value in lines.items() if value}


def _time(duration: Duration) -> str:
    return f"{duration.ToNanoseconds() / 1e9:g}s"
