"""Tests of `swarmnet service create`, `update` and `rollback`."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit.fake_swarm import FakeSwarm, Host, make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.service.publishing import change_ports
from swarmnet.cli.commands.service.view import task_rows
from swarmnet.core.errors import Conflict
from swarmnet.core.text.timestamps import duration

WEB = "s" * 25
UPDATED = control.WatchEvent.UPDATED


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    monkeypatch.setattr("swarmnet.cli.commands.service.command.STABLE_S", 0)
    yield from make_host(tmp_path, capsys, monkeypatch)


def service(state: str = "NONE", message: str = "", **spec: object) -> types.Service:
    result = types.Service(meta=types.Meta(id=WEB, version=7), spec_version=2)
    result.spec.MergeFrom(types.ServiceSpec(name="web", image="img", replicas=1, **spec))  # type: ignore[arg-type]
    result.update_status.state = types.UpdateState.Value(f"UPDATE_STATE_{state}")
    result.update_status.message = message
    return result


def with_service(host: Host, *states: types.Service) -> FakeSwarm:
    """Return a fake manager that serves the first state from GetService, and the others from the watch."""
    fake = host.manager()
    fake.answers["GetService"] = [control.ServiceView(service=states[0], desired=1)]
    fake.answers["ListNetworks"] = [control.ListNetworksResponse()]
    fake.answers["GetNetwork"] = [lambda request: types.Network(meta=types.Meta(id=f"id-{request.ref}"))]
    changed = control.ServiceView(service=states[0])
    fake.answers["UpdateService"] = [control.UpdateServiceResponse(service=changed, warnings=["slow"])]
    fake.answers["RollbackService"] = [changed]
    task = types.Task(meta=types.Meta(id="t1"), service_id=WEB, slot=1, spec_version=2)
    task.state = task.desired_state = types.TASK_STATE_RUNNING
    fake.answers["ListTasks"] = [control.ListTasksResponse(tasks=[task])]
    for state in states[1:]:
        fake.events.put(control.WatchEvent(action=UPDATED, service=state, index=1))
    return fake


def updated_spec(host: Host, was: types.Service, *line: str) -> types.ServiceSpec:
    """Run `service update` on `was`, and return the spec that it sent."""
    fake = with_service(host, was)
    result = host.swarmnet("service", "update", "-d", *line, "web")
    assert (result.status, result.out, result.err) == (0, "web\n", "Warning: slow\n")
    (request,) = fake.requests["UpdateService"]
    assert (request.ref, request.version, bool(request.request_id)) == (WEB, 7, True)
    assert isinstance(request.spec, types.ServiceSpec)
    return request.spec


def test_update_changes_only_the_given_fields(host: Host) -> None:
    was = service(env=["A=1", "B=2"], networks=["id-old"], constraints=["node.id==x"], labels={"a": "1"})
    spec = updated_spec(
        host,
        was,
        *("--image", "img:2", "--args", "sleep '6 0'", "--env-add", "A=3", "--env-rm", "B"),
        *("--network-add", "new", "--network-rm", "old", "--constraint-rm", "node.id==x"),
        *("--label-add", "b=2", "--label-rm", "a", "--force", "--replicas", "4"),
    )
    wanted = service(env=["A=3"], networks=["id-new"], labels={"b": "2"}, command=["sleep", "6 0"]).spec
    wanted.image, wanted.force_update, wanted.replicas = "img:2", 1, 4
    assert spec == wanted


def test_update_is_applied_to_the_newer_service_after_a_conflict(host: Host) -> None:
    fake = with_service(host, service(env=["A=1"]))
    fake.answers["GetService"].append(control.ServiceView(service=service(env=["B=2"])))
    fake.answers["UpdateService"].insert(0, Conflict("update out of sequence"))
    assert host.swarmnet("service", "update", "-d", "--env-add", "C=3", "web").status == 0
    assert [each.spec.env for each in fake.requests["UpdateService"]] == [["A=1", "C=3"], ["B=2", "C=3"]]


def test_update_replaces_mounts_and_secrets_by_target(host: Host) -> None:
    was = service(
        mounts=[types.Mount(source="old", target="/data"), types.Mount(source="x", target="/x")],
        secrets=[types.FileReference(id="1", name="password", target="/run/secrets/password")],
        endpoint=types.EndpointSpec(ports=[types.PublishedPort(published=8080, target=80)]),
    )
    spec = updated_spec(
        host,
        was,
        *("--mount-add", "src=new,dst=/data,ro", "--mount-rm", "/x", "--secret-rm", "password"),
        *("--secret-add", "source=other,target=password,mode=0400", "--publish-add", "9090:80"),
    )
    assert list(spec.mounts) == [types.Mount(source="new", target="/data", read_only=True)]
    assert list(spec.secrets) == [types.FileReference(name="other", target="password", mode=0o400)]
    assert [each.published for each in spec.endpoint.ports] == [8080, 9090]


def test_log_options_are_merged_with_existing_ones(host: Host) -> None:
    was = service(log_driver=types.LogDriver(name="json-file", options={"max-size": "1m"}))
    more = updated_spec(
        host, was, "--log-opt", "max-file=3", "-t", "--oom-score-adj", "-5", "--memory-swap", "-1"
    )
    assert dict(more.log_driver.options) == {"max-size": "1m", "max-file": "3"}
    assert (more.tty, more.oom_score_adj, more.limits.swap_bytes) == (True, -5, -1)


def test_changing_the_log_driver_drops_its_options(host: Host) -> None:
    was = service(log_driver=types.LogDriver(name="json-file", options={"max-size": "1m"}))
    other = updated_spec(host, was, "--log-driver", "syslog", "--log-opt", "tag=x", "--no-resolve-image")
    assert (other.log_driver.name, dict(other.log_driver.options)) == ("syslog", {"tag": "x"})


def test_generic_resources_are_added_and_removed(host: Host) -> None:
    was = service(reservations=types.Resources(generic={"gpu": 2, "ssd": 1}))
    spec = updated_spec(host, was, "--generic-resource-add", "gpu=1", "--generic-resource-rm", "ssd")
    assert dict(spec.reservations.generic) == {"gpu": 1}


def test_mount_with_volume_options_is_parsed_as_in_docker(host: Host) -> None:
    options = 'volume-opt=type=nfs,"volume-opt=o=addr=192.0.2.1,soft",volume-opt=device=:/data'
    text = (
        f"type=volume,source=data,target=/data,volume-driver=local,{options},volume-label=a=b,volume-nocopy"
    )
    binding = "type=bind,source=/,target=/host,ro,bind-propagation=rslave"
    spec = updated_spec(host, service(), "--mount-add", text, "--mount-add", binding)
    wanted = types.Mount(
        source="data",
        target="/data",
        volume_driver="local",
        volume_options={"type": "nfs", "o": "addr=192.0.2.1,soft", "device": ":/data"},
        volume_labels={"a": "b"},
        volume_nocopy=True,
    )
    assert spec.mounts[0] == wanted
    assert (spec.mounts[1].read_only, spec.mounts[1].bind_propagation) == (True, "rslave")


def ports(spec: types.ServiceSpec) -> str:
    return " ".join(
        f"{port.published}:{port.target}{'/udp' * port.protocol}{'/host' * port.mode}"
        for port in spec.endpoint.ports
    )


def publishing() -> types.Service:
    """Return a service that publishes 8080:80/tcp, 8081:80/udp, 53:53/udp, and 9090:90 in host mode."""
    udp, on_hosts = types.PORT_PROTOCOL_UDP, types.PUBLISH_MODE_HOST
    result = [
        types.PublishedPort(published=8080, target=80),
        types.PublishedPort(published=8081, target=80, protocol=udp),
        types.PublishedPort(published=53, target=53, protocol=udp),
        types.PublishedPort(published=9090, target=90, mode=on_hosts),
    ]
    return service(endpoint=types.EndpointSpec(ports=result))


@pytest.mark.parametrize(
    ("line", "left"),
    [
        ("--publish-rm 8080:80", "8081:80/udp 53:53/udp 9090:90/host"),
        ("--publish-rm 80", "8081:80/udp 53:53/udp 9090:90/host"),
        ("--publish-rm 80/tcp", "8081:80/udp 53:53/udp 9090:90/host"),
        ("--publish-rm published=8080,target=80", "8081:80/udp 53:53/udp 9090:90/host"),
        ("--publish-rm target=90,mode=host --publish-rm 80/udp", "8080:80 53:53/udp"),
        ("--publish-rm 8080 --publish-add 8082:80", "8081:80/udp 53:53/udp 9090:90/host 8082:80"),
        ("--publish-add 8082:80", "8080:80 8081:80/udp 53:53/udp 9090:90/host 8082:80"),
        ("--publish-add 8080:81", "8081:80/udp 53:53/udp 9090:90/host 8080:81"),
        ("--publish-add 80", "8080:80 8081:80/udp 53:53/udp 9090:90/host"),
        ("--publish-add 81 --publish-rm 53/udp", "8080:80 8081:80/udp 9090:90/host 0:81"),
    ],
)
def test_published_ports_are_added_and_removed(host: Host, line: str, left: str) -> None:
    assert ports(updated_spec(host, publishing(), *line.split())) == left


@pytest.mark.parametrize("text", ["4711", "8081:80", "published=8080,target=80,mode=host"])
def test_a_port_that_is_not_published_cannot_be_removed(host: Host, text: str) -> None:
    fake = with_service(host, publishing())
    result = host.swarmnet("service", "update", "--publish-rm", text, "web")
    assert (result.status, "UpdateService" in fake.requests) == (1, False)
    assert f"Error: service web publishes no port {text}\nIt publishes *:8080->80/tcp, " in result.err


@pytest.mark.parametrize(
    ("text", "published"),
    [
        ("9000-9001:80-81", "9000:80 9001:81"),
        ("9000-9001:80-81/udp", "9000:80/udp 9001:81/udp"),
        ("9000-9001:80", "9000:80 9001:80"),
        ("80-81", "0:80 0:81"),
        ("published=9000-9001,target=80-81,mode=host", "9000:80/host 9001:81/host"),
    ],
)
def test_port_ranges(text: str, published: str) -> None:
    spec = types.ServiceSpec()
    change_ports(spec, [text], [])
    assert ports(spec) == published


@pytest.mark.parametrize(("word", "read_only"), [("ro", True), ("readonly=1", True), ("ro=t", True),
                                                 ("readonly=TRUE", True), ("readonly=f", False)])  # fmt: skip
def test_booleans_are_parsed_as_in_docker(host: Host, word: str, read_only: bool) -> None:
    spec = updated_spec(host, service(), "--mount-add", f"type=bind,source=/srv,target=/mnt,{word}")
    assert [each.read_only for each in spec.mounts] == [read_only]


def test_removing_a_missing_entry_warns(host: Host) -> None:
    with_service(host, service(env=["A=1"]))
    result = host.swarmnet("service", "update", "-d", "--env-rm", "A=1", "--label-rm", "b", "web")
    assert result.status == 0
    assert result.err.splitlines() == [
        "Warning: --env-rm A=1: service web has none",
        "Warning: --label-rm b: service web has none",
        "Warning: slow",
    ]


def test_container_options_reach_their_fields(host: Host) -> None:
    was = service(cap_drop=["NET_RAW", "CHOWN"], ulimits=[types.Ulimit(name="nofile", soft=1, hard=1)])
    line = (
        "--entrypoint /bin/run --cap-add NET_RAW --cap-drop KILL --read-only --init --ulimit-add nofile=5:6 "
        "--sysctl-add net.core.somaxconn=9 --dns-add 192.0.2.1 --dns-search-add example.com "
        "--dns-option-add ndots:2 --host-add db:192.0.2.2 --group-add audio "
        "--container-label-add a=1=2 --container-label-add b"
    )
    spec = updated_spec(host, was, *line.split())
    assert (list(spec.entrypoint), spec.read_only, spec.init) == (["/bin/run"], True, True)
    assert (list(spec.cap_add), list(spec.cap_drop)) == (["NET_RAW"], ["CHOWN", "KILL"])
    assert list(spec.ulimits) == [types.Ulimit(name="nofile", soft=5, hard=6)]
    assert list(spec.sysctls) == ["net.core.somaxconn=9"]
    assert spec.dns == types.DnsConfig(
        servers=["192.0.2.1"], search=["example.com"], options=["ndots:2"], hosts=["db:192.0.2.2"]
    )
    assert (list(spec.groups), list(spec.container_labels)) == (["audio"], ["a=1=2", "b="])
    now = types.Service(meta=was.meta, spec=spec)
    again = updated_spec(host, now, "--no-read-only", "--dns-rm", "192.0.2.1", "--host-rm", "db:192.0.2.2")
    assert (again.read_only, list(again.dns.servers), list(again.dns.hosts)) == (False, [], [])


def test_flags_accept_boolean_values(host: Host) -> None:
    was = service(read_only=True)
    spec = updated_spec(host, was, "--quiet=1", "--force=f", "--read-only=False", "--env-add", "a=true")
    assert (spec.read_only, spec.force_update, list(spec.env)) == (False, 0, ["a=true"])
    wrong = host.swarmnet("service", "update", "--force=yes", "web")
    assert wrong.err == "Error: invalid value 'yes' for --force\nWrite --force=true or --force=false.\n"


def test_settings_reach_their_fields(host: Host) -> None:
    line = (
        "--limit-cpu 0.5 --limit-memory 64M --limit-pids 9 --reserve-cpu 0.25 --reserve-memory 1g "
        "--update-parallelism 0 --update-delay 2s --update-failure-action rollback --update-monitor 0s "
        "--update-max-failure-ratio 0.5 --update-order start-first --rollback-order start-first "
        "--restart-window 1m --stop-signal SIGINT --hostname here --user 1:2 --workdir /w "
        "--endpoint-mode dnsrr "
        "--health-cmd true --health-interval 1s --health-retries 2 --replicas-max-per-node 3 "
        "--placement-pref-add spread=node.labels.zone"
    )
    spec = updated_spec(host, service(), *line.split())
    assert spec.limits == types.Resources(nano_cpus=500_000_000, memory_bytes=64 << 20, pids=9)
    assert spec.reservations == types.Resources(nano_cpus=250_000_000, memory_bytes=1 << 30)
    assert spec.update == types.UpdatePolicy(
        parallelism=0,
        delay=duration(2),
        failure_action=types.FAILURE_ACTION_ROLLBACK,
        monitor=duration(0),
        max_failure_ratio=0.5,
        order=types.UPDATE_ORDER_START_FIRST,
    )
    assert spec.update.HasField("parallelism")
    assert spec.rollback == types.UpdatePolicy(order=types.UPDATE_ORDER_START_FIRST)
    assert spec.restart.window == duration(60)
    assert (spec.stop_signal, spec.hostname, spec.user, spec.workdir) == ("SIGINT", "here", "1:2", "/w")
    assert spec.health == types.HealthCheck(test=["CMD-SHELL", "true"], interval=duration(1), retries=2)
    assert spec.endpoint.mode == types.ENDPOINT_MODE_DNSRR
    assert (spec.max_replicas_per_node, list(spec.placement_preferences)) == (3, ["spread=node.labels.zone"])


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("--limit-cpu much", "invalid number of CPUs 'much'"),
        ("--limit-memory 1X", "invalid size '1X'"),
        ("--update-max-failure-ratio x", "invalid ratio 'x'"),
        ("--update-order both", "'both'"),
        ("--rollback-failure-action rollback", "'rollback'"),
        ("--mount type=nfs,target=/x", "invalid type 'nfs'"),
        ('--mount target=/x,"volume-opt=o=a,b', "unexpected end of data"),
        ("--mount colour=red", "unknown field 'colour'"),
        ("--secret target=x", "source is required"),
        ("--secret source=x,mode=9", "invalid mode '9'"),
        ("--ulimit nofile=many", "invalid ulimit 'nofile=many'"),
        ("--publish 80:", "invalid target port ''"),
        ("--publish 99999:80", "invalid published port '99999'"),
        ("--publish 80:80/icmp", "invalid protocol 'icmp'"),
        ("--publish 9000-9001:80-82", "the port ranges are reversed or differ in length"),
        ("--publish 9001-9000:80-81", "the port ranges are reversed or differ in length"),
        ("--publish 9000:80-81", "one published port cannot map to several"),
        ("--publish 65535-65536:80", "invalid published port '65536'"),
        ("--publish target=80,client-address=yes", "client-address"),
        ("--mount target=/x,readonly=yes", "invalid value 'yes' for readonly"),
        ("--mount target=/x,ro=nonsense", "invalid value 'nonsense' for readonly"),
        ("--no-healthcheck --health-cmd true", "--no-healthcheck conflicts"),
        ("--env-file /nope", "cannot read --env-file '/nope'"),
    ],
)
def test_invalid_values_are_reported_and_send_no_request(host: Host, line: str, names: str) -> None:
    fake = host.manager()
    result = host.swarmnet("service", "create", *line.split(), "img")
    assert (result.status, result.out) == (1, "")
    assert names in result.err.splitlines()[0]
    assert fake.requests == {}


def test_an_update_is_followed_until_it_is_completed(host: Host) -> None:
    with_service(host, service("UPDATING"), service("COMPLETED"))
    result = host.swarmnet("service", "update", "web")
    assert result.status == 0
    assert result.out.splitlines() == [
        "web",
        "overall progress: 1 out of 1 tasks",
        "1/1: running",
        f"verify: Service {WEB} converged",
    ]


@pytest.mark.parametrize(
    ("states", "error"),
    [
        ([service("PAUSED", "task x failed")], "service update paused: task x failed"),
        ([service("ROLLBACK_PAUSED", "task x failed")], "service rollback paused: task x failed"),
        (
            [service("ROLLBACK_STARTED", "task x failed"), service("ROLLBACK_COMPLETED", "done")],
            "service rolled back: task x failed",
        ),
    ],
)
def test_paused_or_rolled_back_update_fails(host: Host, states: list[types.Service], error: str) -> None:
    with_service(host, service("UPDATING"), *states)
    result = host.swarmnet("service", "update", "web")
    assert result.status == 1
    assert f"Error: {error}\n" in result.err


@pytest.mark.parametrize("line", ["service rollback web", "service update --rollback web"])
def test_requested_rollback_succeeds(host: Host, line: str) -> None:
    fake = with_service(
        host, service("ROLLBACK_STARTED", "manually requested"), service("ROLLBACK_COMPLETED")
    )
    result = host.swarmnet(*line.split())
    assert (result.status, result.err) == (0, "")
    assert fake.requests["RollbackService"] == [control.GetRequest(ref="web")]


@pytest.mark.parametrize("line", ["--label-add x=y", "--replicas 1", "--publish-add 8080:80"])
def test_update_without_task_changes_ignores_an_earlier_rollback(host: Host, line: str) -> None:
    with_service(host, service("ROLLBACK_COMPLETED", "rollback completed"))
    result = host.swarmnet("service", "update", *line.split(), "web")
    assert (result.status, result.err) == (0, "Warning: slow\n")


def test_inspect_shows_the_update_status(host: Host) -> None:
    with_service(host, service("PAUSED", "task x failed", update=types.UpdatePolicy(parallelism=2)))
    (shown,) = json.loads(host.swarmnet("service", "inspect", "web").out)
    assert shown["UpdateStatus"]["State"] == "paused"
    assert shown["Spec"]["UpdateConfig"]["Parallelism"] == 2
    assert shown["Spec"]["UpdateConfig"]["FailureAction"] == "pause"
    pretty = host.swarmnet("service", "inspect", "--pretty", "web").out
    assert "\nUpdateStatus:\n State:               paused\n Message:             task x failed\n" in pretty


def test_newest_task_of_a_slot_is_listed_first() -> None:
    tasks = [
        types.Task(
            slot=slot, node_id=node_id, meta=types.Meta(id=f"t{age}"), spec=types.ServiceSpec(name="web")
        )
        for slot, node_id, age in ((1, "a", 1), (1, "c", 3), (1, "b", 2), (0, "a", 4), (0, "b", 5))
    ]
    for task in tasks:
        task.meta.created_at.FromSeconds(int(task.meta.id[1:]))
    rows = [(row["ID"], row["Name"]) for row in task_rows(tasks, {})]
    assert rows == [
        ("t4", "web.a"),
        ("t5", "web.b"),
        ("t3", "web.1"),
        ("t2", " \\_ web.1"),
        ("t1", " \\_ web.1"),
    ]
