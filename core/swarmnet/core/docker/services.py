"""Docker Engine API format of services. The spec is returned as sent, because clients edit and resend it."""

import json
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.filters import Predicates, has_label
from swarmnet.core.docker.objects import Document, enum_name, format_time, meta, overlay
from swarmnet.core.docker.option_labels import ADDRESSES, labels_with_options
from swarmnet.core.docker.service_document import endpoint_document, networks_document, spec_document
from swarmnet.core.orchestrator.modes import is_job, max_concurrent, mode_name

FILTERS: Final[Predicates[control.ServiceView]] = {
    "id": lambda each, value: each.service.meta.id.startswith(value),
    "name": lambda each, value: each.service.spec.name.startswith(value),
    "label": lambda each, value: has_label(labels_with_options(each.service.spec), value),
    "mode": lambda each, value: value == mode_name(each.service.spec),
    "runtime": lambda each, value: value == "container",
}


def service_document(view: control.ServiceView, *, status: bool = False, defaults: bool = False) -> Document:
    """Return a service as Docker API JSON.

    `status` adds task counts. `defaults` adds the managers' defaults, as `docker service inspect` shows.
    """
    service = view.service
    spec = sent_spec_document(service.spec, defaults=defaults)
    endpoint = endpoint_document(service, spec["EndpointSpec"])
    document = meta(service.meta) | {"Spec": spec, "Endpoint": endpoint}
    if service.HasField("previous_spec"):
        document["PreviousSpec"] = sent_spec_document(service.previous_spec, defaults=defaults)
    if service.update_status.state:
        document["UpdateStatus"] = _update_status(service.update_status)
    if status:
        document["ServiceStatus"] = {
            "RunningTasks": view.running,
            "DesiredTasks": max_concurrent(service.spec) or view.desired,
            "CompletedTasks": view.completed,
        }
    if is_job(service.spec):
        document["JobStatus"] = {
            "JobIteration": {"Index": service.spec_version},
            "LastExecution": format_time(service.run_at),
        }
    return document


def _update_status(status: types.UpdateStatus) -> Document:
    """Return the UpdateStatus JSON. Unset times are omitted: clients treat any time as a finished update."""
    times = {"StartedAt": status.started_at, "CompletedAt": status.completed_at}
    return {
        "State": enum_name(types.UpdateState, status.state, "UPDATE_STATE_", "_"),
        "Message": status.message,
    } | {name: format_time(at) for name, at in times.items() if at.seconds}


def sent_spec_document(spec: types.ServiceSpec, *, defaults: bool = False) -> Document:
    """Return a service spec as its Docker client sent it, or as generated JSON if it came from another
    client.

    Network names are replaced by IDs, the replica count is current, and the Docker engine's few defaults are
    added.
    """
    whole = spec_document(spec)
    whole["TaskTemplate"]["Runtime"] = "container"
    if not spec.as_given:
        return whole
    sent: Document = json.loads(spec.as_given)
    template = sent.setdefault("TaskTemplate", {})
    template.setdefault("ContainerSpec", {}).setdefault("Isolation", "default")
    template |= {"ForceUpdate": spec.force_update, "Runtime": "container"}
    named = {each["Target"] for each in [*template.get("Networks", ()), *sent.pop("Networks", ())]}
    if named:  # the managers append the ingress network
        template["Networks"] = networks_document(spec)[: len(named)]
    # A stack's keys set addresses without the label, and a removed network takes its address along.
    sent.setdefault("Labels", {}).pop(ADDRESSES, None)
    if spec.addresses:
        sent["Labels"][ADDRESSES] = whole["Labels"][ADDRESSES]
    sent["Mode"] = whole["Mode"]
    endpoint = sent.setdefault("EndpointSpec", {})
    endpoint["Mode"] = endpoint.get("Mode") or "vip"
    return overlay(whole, sent) if defaults else sent
