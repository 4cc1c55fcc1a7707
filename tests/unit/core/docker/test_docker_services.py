"""Docker API service requests convert to ServiceSpecs and are returned as they were sent."""

import json
from typing import Any

import pytest
from tests.unit.docker_recording import CALLS, call, differences

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.service_document import spec_document
from swarmnet.core.docker.service_request import service_request
from swarmnet.core.docker.services import service_document
from swarmnet.core.docker.streams import (
    EVENT_FILTERS,
    event_documents,
    log_frame,
    parse_timestamp,
    stream_error_trailer,
)
from swarmnet.core.docker.tasks import task_document
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.timestamps import stamp

SENT = [each for each in CALLS if each["path"] == "/services/create"]
IMAGE = {"Image": "tools:1"}


def stored_spec(sent: object) -> types.ServiceSpec:
    """Return the spec as the managers would store it, with network names standing in for IDs."""
    request = service_request(sent)
    request.spec.as_given = request.as_given
    return request.spec


def shown(spec: types.ServiceSpec, *, defaults: bool = False) -> dict[str, Any]:
    view = control.ServiceView(service=types.Service(meta=types.Meta(id="s" * 25), spec=spec))
    return service_document(view, defaults=defaults)


def service_with_container(**fields: object) -> dict[str, Any]:
    return {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "tools:1", **fields}}}


@pytest.mark.parametrize("sent", SENT, ids=[each["body"]["Name"] for each in SENT])
def test_spec_is_returned_as_the_engine_returns_it(sent: dict[str, Any]) -> None:
    body = sent["body"]
    actual = shown(stored_spec(body))["Spec"]
    recorded = [
        service["Spec"]
        for known in CALLS
        if known["path"] == "/services" and known["command"].startswith("docker stack deploy")
        for service in known["answer"]
        if service["Spec"]["Name"] == body["Name"]
    ]
    for spec in recorded:
        ids = {
            new["Target"]: old["Target"]
            for new, old in zip(
                actual["TaskTemplate"]["Networks"], spec["TaskTemplate"]["Networks"], strict=True
            )
        }
        for network in actual["TaskTemplate"]["Networks"]:
            network["Target"] = ids[network["Target"]]
        actual["TaskTemplate"]["ContainerSpec"]["Privileges"] = spec["TaskTemplate"]["ContainerSpec"][
            "Privileges"
        ]
        assert actual == spec
    requested = body["TaskTemplate"]["ContainerSpec"]
    assert {
        name: actual["TaskTemplate"]["ContainerSpec"][name] for name in requested if name != "Privileges"
    } == {name: value for name, value in requested.items() if name != "Privileges"}


def test_service_document_has_dockers_fields() -> None:
    recorded = call("GET", "/services/{ID}", "docker service create")["answer"]
    web = service_request(call("POST", "/services/create", "docker service create")["body"]).spec
    addresses = [types.VirtualAddress(network_id="n", address="10.0.1.2/24")]
    view = control.ServiceView(service=types.Service(spec=web, virtual_addresses=addresses))

    assert differences(recorded["Endpoint"], service_document(view)["Endpoint"]) == []
    assert service_document(view, status=True)["ServiceStatus"]["DesiredTasks"] == 0
    assert (web.replicas, list(web.networks), web.secrets[0].target) == (
        2,
        ["z1quwh6wzb9ydipb8ji7159yq"],
        "s",
    )
    assert [(port.published, port.target) for port in web.endpoint.ports] == [(8080, 80)]


@pytest.mark.parametrize(
    ("mode", "back", "desired"),
    [
        ({"ReplicatedJob": {}}, {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}, 1),
        ({"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 5}}, None, 2),
        ({"GlobalJob": {}}, None, 4),
    ],
)
def test_jobs_are_reported_in_dockers_format(mode: dict[str, Any], back: object, desired: int) -> None:
    spec = service_request(service_with_container() | {"Mode": mode}).spec
    made = types.Service(spec=spec, spec_version=3, run_at=stamp(9))
    document = service_document(
        control.ServiceView(service=made, desired=4, running=1, completed=1), status=True
    )
    assert document["Spec"]["Mode"] == (back or mode)
    assert document["JobStatus"] == {"JobIteration": {"Index": 3}, "LastExecution": "1970-01-01T00:00:09Z"}
    assert document["ServiceStatus"] == {"RunningTasks": 1, "DesiredTasks": desired, "CompletedTasks": 1}
    task = types.Task(spec=spec, spec_version=3, desired_state=types.TASK_STATE_RUNNING)
    task_json = task_document(task, {})
    assert (task_json["DesiredState"], task_json["JobIteration"]) == ("complete", {"Index": 3})


def test_defaults_fill_in_only_unset_fields() -> None:
    spec = stored_spec(service_with_container(Env=["A=b"]))
    spec.update.parallelism = 1
    whole = shown(spec, defaults=True)["Spec"]
    assert whole["TaskTemplate"]["ContainerSpec"]["Env"] == ["A=b"]
    assert whole["UpdateConfig"]["Parallelism"] == 1
    assert "UpdateConfig" not in shown(spec)["Spec"]


def test_document_has_the_current_replica_count() -> None:
    spec = stored_spec(service_with_container())
    spec.replicas = 7
    assert shown(spec)["Spec"]["Mode"] == {"Replicated": {"Replicas": 7}}


def test_keys_are_case_insensitive_and_returned_in_dockers_case() -> None:
    spec = stored_spec(
        {"name": "web", "taskTemplate": {"containerspec": {"IMAGE": "host:latest"}}, "Mode": {"global": {}}}
    )
    assert (spec.image, spec.mode) == ("host", types.SERVICE_MODE_GLOBAL)
    document = shown(spec)["Spec"]
    assert (document["TaskTemplate"]["ContainerSpec"]["Image"], document["Mode"]) == (
        "host:latest",
        {"Global": {}},
    )


@pytest.mark.parametrize(
    ("body", "named"),
    [
        (service_with_container(Privileges={"Seccomp": {"Mode": "unconfined"}}), "Seccomp"),
        (service_with_container(Mounts=[{"Type": "npipe", "Target": "/x"}]), "type 'npipe'"),
        (
            service_with_container(
                Mounts=[{"Type": "bind", "Target": "/x", "BindOptions": {"NonRecursive": True}}]
            ),
            "BindOptions.NonRecursive",
        ),
        (
            {
                "Name": "web",
                "Mode": {"GlobalJob": {}},
                "TaskTemplate": {"RestartPolicy": {"Condition": "any"}},
            },
            "it would never be over",
        ),
        (
            {"Name": "web", "Mode": {"Replicated": {"Replicas": -1}}},
            "Mode.Replicated.Replicas must be an integer",
        ),
        ({"Name": "web", "TaskTemplate": {"Runtime": "plugin"}}, "not plugin services"),
        (
            {
                "Name": "web",
                "TaskTemplate": {
                    "Resources": {
                        "Reservations": {"GenericResources": [{"NamedResourceSpec": {"Kind": "a"}}]}
                    }
                },
            },
            "GenericResources",
        ),
        ({"Name": "web", "EndpointSpec": {"Ports": [{"TargetPort": 70000}]}}, "invalid port 70000"),
        ({"Name": "web", "UpdateConfig": {"Order": "sideways"}}, "Order cannot be 'sideways'"),
        (
            {"Name": "web", "TaskTemplate": {"Networks": [{"Target": "n", "DriverOpts": {"a": "b"}}]}},
            "Networks[0].DriverOpts",
        ),
    ],
)
def test_unsupported_task_option_is_rejected_by_name(body: object, named: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        service_request(body)
    assert named in refused.value.message


def test_default_security_options_are_accepted() -> None:
    wanted = {"NoNewPrivileges": True, "Seccomp": {"Mode": "default"}, "AppArmor": {"Mode": "default"}}
    given = json.loads(service_request(service_with_container(Privileges=wanted)).as_given)
    assert given["TaskTemplate"]["ContainerSpec"]["Privileges"] == wanted


def test_tty_log_driver_and_swap_round_trip() -> None:
    driver = {"Name": "json-file", "Options": {"max-size": "10m"}}
    requested = service_with_container(TTY=True, OpenStdin=True, OomScoreAdj=-5)
    requested["TaskTemplate"] |= {
        "LogDriver": driver,
        "Resources": {"Limits": {"MemoryBytes": 64 << 20}, "SwapBytes": -1, "MemorySwappiness": 0},
    }
    spec = service_request(requested).spec
    assert (spec.tty, spec.oom_score_adj, dict(spec.log_driver.options)) == (True, -5, {"max-size": "10m"})
    template = spec_document(spec)["TaskTemplate"]
    assert template["ContainerSpec"].items() >= {"TTY": True, "OpenStdin": True, "OomScoreAdj": -5}.items()
    assert template["LogDriver"] == driver
    assert template["Resources"].items() >= {"SwapBytes": -1, "MemorySwappiness": 0}.items()


def test_generic_resources_round_trip() -> None:
    requested = {
        "Reservations": {"GenericResources": [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": 2}}]}
    }
    spec = service_request({"Name": "web", "TaskTemplate": {"Resources": requested}}).spec
    assert dict(spec.reservations.generic) == {"gpu": 2}
    assert spec_document(spec)["TaskTemplate"]["Resources"]["Reservations"] == requested["Reservations"]


def test_negative_generic_resource_count_is_rejected() -> None:
    requested = {
        "Reservations": {"GenericResources": [{"DiscreteResourceSpec": {"Kind": "gpu", "Value": -1}}]}
    }
    with pytest.raises(InvalidArgument, match="Value"):
        service_request({"Name": "web", "TaskTemplate": {"Resources": requested}})


def test_mount_options_round_trip() -> None:
    driver = {"Name": "local", "Options": {"type": "nfs", "device": ":/data", "o": "addr=192.0.2.1"}}
    options = {"NoCopy": True, "Labels": {"a": "b"}, "Subpath": "site", "DriverConfig": driver}
    volume = {"Type": "volume", "Source": "data", "Target": "/x", "VolumeOptions": options}
    bound = {"Type": "bind", "Source": "/", "Target": "/y", "BindOptions": {"Propagation": "rslave"}}
    spec = service_request(service_with_container(Mounts=[volume, bound])).spec
    mounts = spec_document(spec)["TaskTemplate"]["ContainerSpec"]["Mounts"]
    assert [
        requested.items() <= found.items() for requested, found in zip((volume, bound), mounts, strict=True)
    ] == [
        True,
        True,
    ]


def test_templates_are_left_for_the_managers_to_expand() -> None:
    mount = {"Type": "volume", "Source": "data-{{.Task.Slot}}", "Target": "/data"}
    spec = service_request(
        service_with_container(Hostname="{{.Task.Name}}", Env=["A={{.Node.ID}}"], Mounts=[mount])
    ).spec
    assert (spec.hostname, list(spec.env)) == ("{{.Task.Name}}", ["A={{.Node.ID}}"])
    assert spec.mounts[0].source == "data-{{.Task.Slot}}"


def test_variable_without_a_value_produces_a_warning() -> None:
    body = service_with_container(
        Env=["HOME"],
    )
    body["TaskTemplate"] |= {
        "Placement": {"Constraints": ["node.role == manager"]},
    }
    request = service_request(body)
    words = ("HOME",)
    assert [word in requested for word, requested in zip(words, request.warnings, strict=True)] == [True]
    assert list(request.spec.constraints) == ["node.role == manager"]
    assert service_request(service_with_container()).warnings == ()


def test_task_document_has_dockers_fields() -> None:
    recorded = call("GET", "/tasks", "docker service ps")["answer"][0]
    spec = service_request(call("POST", "/services/create", "docker service create")["body"]).spec
    attached = types.Attachment(network_id="net", address="10.0.1.3/24")
    task = types.Task(
        service_id="s",
        slot=1,
        node_id="n",
        spec=spec,
        state=types.TASK_STATE_RUNNING,
        attachments=[attached],
        started_at=stamp(9),
    )
    actual = task_document(task, {"net": "front"})
    missing = [
        each
        for each in differences(recorded, actual)
        if not each.startswith(".NetworksAttachments[].Network")
    ]
    assert missing == [
        ".Spec.ContainerSpec.DNSConfig",
        ".Spec.ContainerSpec.Isolation",
    ]
    assert actual["NetworksAttachments"] == [
        {"Network": {"ID": "net", "Spec": {"Name": "front"}}, "Addresses": ["10.0.1.3/24"]}
    ]


def test_container_status_appears_after_a_start_attempt() -> None:
    tried = {
        types.TASK_STATE_PREPARING: False,
        types.TASK_STATE_RUNNING: True,
        types.TASK_STATE_REJECTED: True,
    }
    for state, has in tried.items():
        assert ("ContainerStatus" in task_document(types.Task(state=state), {})["Status"]) == has


def test_events_have_dockers_format_and_exclude_key_events() -> None:
    recorded = next(each for each in call("GET", "/events")["answer"] if each["Type"] == "network")
    subjects = [types.EventSubject(id="a", name="n1"), types.EventSubject(id="b", name="n2")]
    event = types.Event(
        meta=types.Meta(created_at=stamp(5)),
        type=types.EVENT_TYPE_NETWORK,
        action="create",
        subjects=subjects,
    )
    documents = list(event_documents(event))
    assert differences(recorded, documents[0]) == []
    assert [
        each["Actor"]["Attributes"]["name"] for each in documents if EVENT_FILTERS["network"](each, "n2")
    ] == ["n2"]
    assert list(event_documents(types.Event(type=types.EVENT_TYPE_KEY, subjects=subjects))) == []


def test_log_frames_carry_the_stream_and_origin() -> None:
    line = types.LogLine(task_id="t", at=stamp(1), error=True, data=b"oops")
    task = types.Task(service_id="s", node_id="n")
    assert log_frame(line, task, timestamps=False, details=False) == b"\x02\0\0\0\0\0\0\x05oops\n"
    whole = log_frame(line, task, timestamps=True, details=True)[8:]
    origin = b"com.docker.swarm.node.id=n,com.docker.swarm.service.id=s,com.docker.swarm.task.id=t"
    assert whole == b"1970-01-01T00:00:01Z " + origin + b" oops\n"


def test_timestamps_are_parsed() -> None:
    assert parse_timestamp("1700000000.5", "since").ToNanoseconds() == 1_700_000_000_500_000_000
    assert parse_timestamp("2026-12-23T00:00:00Z", "since").seconds == 1_798_070_400 - 86_400
    with pytest.raises(InvalidArgument, match="invalid since 'yesterday'"):
        parse_timestamp("yesterday", "since")


@pytest.mark.parametrize(
    ("head", "expected"),
    [
        ("Content-Type: application/vnd.docker.raw-stream", b"\x03\0\0\0\0\0\0\x03why"),
        ("Transfer-Encoding: chunked", b"b\r\n\x03\0\0\0\0\0\0\x03why\r\n0\r\n\r\n"),
        ("Content-Type: application/json", b'{"errorDetail": {"message": "why"}, "error": "why"}\r\n'),
        ("Content-Type: application/x-tar\r\nTransfer-Encoding: chunked", b""),
    ],
)
def test_interrupted_engine_stream_ends_with_an_error_in_its_format(head: str, expected: bytes) -> None:
    assert (
        stream_error_trailer(f"HTTP/1.1 200 OK\r\n{head}\r\n\r\nContent-Type: x".encode(), "why") == expected
    )
