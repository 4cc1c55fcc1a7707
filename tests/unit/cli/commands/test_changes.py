"""Tests of mutating commands: their requests, output and errors."""

import grpc
import pytest
from tests.support.timeouts import SCALE, TIMEOUT_S
from tests.unit.fake_swarm import Host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import (
    AlreadyExists,
    FailedPrecondition,
    InUse,
    NoLeader,
    NotFound,
    OutcomeUnknown,
    Unavailable,
)
from swarmnet.core.limits import NETWORK_REMOVAL_TIMEOUT_S

NETWORK_ID, SERVICE_ID = "n" * 25, "s" * 25


def test_network_create_sends_its_options_and_prints_the_id(host: Host) -> None:
    fake = host.manager()
    fake.answers["CreateNetwork"] = [control.CreateNetworkResponse(id=NETWORK_ID)]
    line = "network create -d overlay --opt encrypted --subnet 10.9.0.0/24 --label a=b --internal my-net"
    assert host.swarmnet(*line.split()).out == f"{NETWORK_ID}\n"
    (request,) = fake.requests["CreateNetwork"]
    assert request.request_id
    request.request_id = ""
    assert request == control.CreateNetworkRequest(
        name="my-net",
        driver="overlay",
        options={"encrypted": ""},
        subnets=["10.9.0.0/24"],
        labels={"a": "b"},
        internal=True,
    )


def test_network_create_takes_several_subnets_in_one_option(host: Host) -> None:
    fake = host.manager()
    fake.answers["CreateNetwork"] = [control.CreateNetworkResponse(id=NETWORK_ID)]
    subnets = "--subnet 10.9.0.0/24,fd00:1::/64 --ipv6 --gateway 10.9.0.9,fd00:1::9"
    assert host.swarmnet("network", "create", *subnets.split(), "my-net").status == 0
    (request,) = fake.requests["CreateNetwork"]
    assert list(request.subnets) == ["10.9.0.0/24", "fd00:1::/64"]
    assert [each.gateway for each in request.details] == ["10.9.0.9", "fd00:1::9"]


def test_network_create_warns_if_the_subnet_contains_node_addresses(host: Host) -> None:
    fake = host.manager()
    fake.answers["CreateNetwork"] = [control.CreateNetworkResponse(id=NETWORK_ID)]
    nodes = [
        types.Node(hostname="m1", bootstrap_address="10.9.0.11:2378"),
        types.Node(hostname="w1", address="10.9.0.21:7946", data_path_address="10.9.0.21"),
        types.Node(hostname="w2", address="[fd00::2]:7946", data_path_address="10.8.0.22"),
    ]
    fake.answers["ListNodes"] = [control.ListNodesResponse(nodes=[control.NodeView(node=n) for n in nodes])]
    result = host.swarmnet("network", "create", "--subnet", "10.9.0.0/24", "--subnet", "10.7.0.0/24", "net")
    assert (result.status, result.out) == (0, f"{NETWORK_ID}\n")
    warning = "10.9.0.0/24 contains the addresses of m1, w1; tasks on this network cannot reach them."
    assert result.err == f"Warning: {warning}\n"


@pytest.mark.parametrize("lost", [Unavailable("gone"), OutcomeUnknown("lost"), grpc.StatusCode.UNAVAILABLE])
def test_create_is_retried_with_the_same_request_id_after_a_lost_response(host: Host, lost: object) -> None:
    fake = host.manager()
    fake.answers["CreateNetwork"] = [lost, control.CreateNetworkResponse(id=NETWORK_ID)]
    assert host.swarmnet("network", "create", "my-net").out == f"{NETWORK_ID}\n"
    first, second = fake.requests["CreateNetwork"]
    assert first == second
    assert first.request_id


def test_create_is_retried_only_once(host: Host) -> None:
    fake = host.manager()
    fake.answers["CreateNetwork"] = [Unavailable("gone", hint="Try again.")]
    result = host.swarmnet("network", "create", "my-net")
    assert (result.status, result.out, result.err) == (1, "", "Error: gone\nTry again.\n")
    assert len(fake.requests["CreateNetwork"]) == 2


def test_no_leader_error_is_not_retried(host: Host) -> None:
    fake = host.manager()
    fake.answers["CreateNetwork"] = [NoLeader()]
    result = host.swarmnet("network", "create", "my-net")
    assert (result.status, result.out) == (1, "")
    assert result.err.startswith("Error: The swarm does not have a leader.")
    assert len(fake.requests["CreateNetwork"]) == 1


def test_removal_is_not_retried_after_a_lost_response(host: Host) -> None:
    fake = host.manager()
    fake.answers["RemoveNetwork"] = [Unavailable("gone")]
    assert host.swarmnet("network", "rm", "my-net").status == 1
    assert len(fake.requests["RemoveNetwork"]) == 1


def test_error_is_printed_with_its_hint(host: Host) -> None:
    error = AlreadyExists("network with name my-net already exists", hint="Use another name.")
    host.manager().answers["CreateNetwork"] = [error]
    result = host.swarmnet("network", "create", "my-net")
    assert result.status == 1
    assert result.err == "Error: network with name my-net already exists\nUse another name.\n"


def test_rm_continues_after_a_failure_and_reports_it(host: Host) -> None:
    in_use = InUse("network a is in use by service web", hint="Remove the service first.")
    host.manager().answers["RemoveNetwork"] = [in_use, control.RemoveResponse(id=NETWORK_ID)]
    result = host.swarmnet("network", "rm", "a", "b")
    assert (result.status, result.out) == (1, "b\n")
    assert result.err == "Error: network a is in use by service web\nRemove the service first.\n"


def test_network_rm_waits_long_enough_for_tasks_to_stop(host: Host) -> None:
    fake = host.manager()
    for command in ("inspect", "rm"):
        host.swarmnet("network", command, "a")
    enough_s = SCALE * NETWORK_REMOVAL_TIMEOUT_S - TIMEOUT_S
    assert fake.deadlines_s["GetNetwork"] < enough_s < fake.deadlines_s["RemoveNetwork"]


@pytest.mark.parametrize("noun", ["network", "volume"])
def test_rm_force_ignores_missing_objects(host: Host, noun: str) -> None:
    fake = host.manager()
    answers = [NotFound("no such thing: a"), control.RemoveResponse(), InUse("b is in use")]
    fake.answers[f"Remove{noun.capitalize()}"] = answers
    result = host.swarmnet(noun, "rm", "-f", "a", "b")
    assert (result.status, result.out, result.err) == (0, "b\n", "")
    assert host.swarmnet(noun, "rm", "--force", "b").status == 1


@pytest.mark.parametrize("noun", ["service", "node", "config", "secret"])
def test_inspect_rejects_pretty_combined_with_format(host: Host, noun: str) -> None:
    host.manager()
    result = host.swarmnet(noun, "inspect", "--pretty", "--format", "{{.ID}}", "a")
    assert (result.status, result.out) == (1, "")
    assert result.err.startswith("Error: --format is incompatible with human friendly format\n")


@pytest.mark.parametrize(
    ("line", "rpc", "request_"),
    [
        ("service rm web", "RemoveService", control.GetRequest(ref="web")),
        ("node rm --force w1", "RemoveNode", control.RemoveNodeRequest(ref="w1", force=True)),
        (
            "node update --availability drain --label-add zone=a --label-rm old w1",
            "UpdateNode",
            control.UpdateNodeRequest(
                ref="w1",
                availability=types.AVAILABILITY_DRAIN,
                labels={"zone": "a"},
                remove_labels=["old"],
            ),
        ),
        (
            "node update --availability drain --force w1",
            "UpdateNode",
            control.UpdateNodeRequest(ref="w1", availability=types.AVAILABILITY_DRAIN, force=True),
        ),
        ("node update w1", "UpdateNode", control.UpdateNodeRequest(ref="w1")),
        (
            "node update --accept-name w1",
            "UpdateNode",
            control.UpdateNodeRequest(ref="w1", accept_name=True),
        ),
        (
            "node update --role manager w1",
            "UpdateNode",
            control.UpdateNodeRequest(ref="w1", role=types.ROLE_MANAGER),
        ),
    ],
)
def test_command_sends_the_expected_request(host: Host, line: str, rpc: str, request_: object) -> None:
    fake = host.manager()
    fake.answers["RemoveService"] = [control.RemoveResponse(id=SERVICE_ID)]
    fake.answers["RemoveNode"] = [control.RemoveNodeResponse(id="w" * 25)]
    fake.answers["UpdateNode"] = [control.NodeView()]
    result = host.swarmnet(*line.split())
    assert (result.status, result.out) == (0, f"{line.rsplit(maxsplit=1)[-1]}\n")
    (sent,) = fake.requests[rpc]
    if rpc == "UpdateNode":
        sent.ClearField("request_id")  # any
    assert sent == request_


def _created(host: Host, line: str) -> types.ServiceSpec:
    fake = host.manager()
    fake.answers["CreateService"] = [control.CreateServiceResponse(id=SERVICE_ID)]
    result = host.swarmnet("service", "create", "--detach", *line.split())
    assert (result.status, result.out, result.err) == (0, f"{SERVICE_ID}\n", "")
    (request,) = fake.requests["CreateService"]
    assert request.request_id
    assert isinstance(request.spec, types.ServiceSpec)
    return request.spec


def test_service_create_with_many_options(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FROM_HERE", "yes")
    monkeypatch.delenv("NOT_HERE", raising=False)
    spec = _created(
        host,
        "--name web --replicas 3 --network a --network name=b,alias=x,alias=y --env PORT=80 -e FROM_HERE "
        "-e NOT_HERE --label tier=x "
        "--constraint node.labels.zone==a --restart-condition on-failure --restart-delay 1m30s "
        "--restart-max-attempts 4 --stop-grace-period 500ms my-image python3 -m http.server --bind 0.0.0.0",
    )
    wanted = types.ServiceSpec(
        name="web",
        image="my-image",
        command=["python3", "-m", "http.server", "--bind", "0.0.0.0"],
        env=["PORT=80", "FROM_HERE=yes"],
        replicas=3,
        networks=["a", "b"],
        aliases=[types.NetworkAliases(network="b", names=["x", "y"])],
        labels={"tier": "x"},
        constraints=["node.labels.zone==a"],
    )
    wanted.restart.condition = types.RESTART_CONDITION_ON_FAILURE
    wanted.restart.delay.FromSeconds(90)
    wanted.restart.max_attempts = 4
    wanted.stop_grace_period.FromMilliseconds(500)
    assert spec == wanted


def test_service_create_without_options_leaves_defaults_to_the_manager(host: Host) -> None:
    spec = _created(host, "registry/my-image:1.0")
    assert spec.name.startswith("my-image-")
    assert spec.replicas == 1
    assert not spec.restart.HasField("delay")
    assert not spec.HasField("stop_grace_period")


def test_a_global_service_has_no_replicas(host: Host) -> None:
    assert _created(host, "--mode global --name logs my-image").mode == types.SERVICE_MODE_GLOBAL


def test_replicated_job_sets_completions_and_concurrency(host: Host) -> None:
    spec = _created(host, "--mode replicated-job --replicas 5 --max-concurrent 2 --name job my-image")
    assert (spec.mode, spec.replicas, spec.max_concurrent) == (types.SERVICE_MODE_REPLICATED_JOB, 5, 2)


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("service create --replicas -1 img", "'-1'"),
        ("service create --replicas many img", "'many'"),
        (f"service create --replicas {'9' * 5000} img", "'999"),
        (f"service create --limit-pids {'9' * 19} img", "'999"),
        ("service create --mode global --replicas 3 img", "replicas can only be used with replicated or"),
        ("service create --mode global-job --replicas 3 img", "replicas can only be used with replicated or"),
        ("service create --mode global-job --restart-condition any img", "it would never be over"),
        ("service create --restart-delay 5 img", "invalid duration '5' for --restart-delay"),
        ("service create --restart-condition never img", "'never'"),
        ("service create --env =x img", "'=x'"),
        ("service create --network alias=x img", "'alias=x': name is required"),
        ("service create --network name=a,nick=x img", "'name=a,nick=x'"),
        ("service create --label =x img", "'=x'"),
        ("service create --colour red img", "--colour"),
        ("service create", "IMAGE"),
        ("service scale web", "invalid scale specifier 'web'"),
        ("service scale web=-2", "invalid number of replicas for web '-2'"),
        ("service scale ok=1 =2", "invalid scale specifier '=2'"),
        ("network create --opt =x my-net", "invalid --opt '=x'"),
        ("network create --scope local my-net", "the scope 'local'"),
        ("network create --ipv6 my-net", "needs an IPv6 subnet"),
        ("network create --gateway 10.1.0.9 my-net", "--gateway 10.1.0.9 is not in any --subnet"),
        ("network create", "NAME"),
        ("network crate", "crate"),
        ("node update --availability sleep w1", "sleep"),
        ("swarm update", "nothing to update"),
        ("nonsense", "nonsense"),
    ],
)
def test_invalid_input_is_reported_and_sends_no_request(host: Host, line: str, names: str) -> None:
    fake = host.manager()
    result = host.swarmnet(*line.split())
    assert (result.status, result.out) == (1, "")
    message, hint = result.err.splitlines()
    assert message.startswith("Error: ")
    assert names in message
    assert hint
    assert fake.requests == {}


def test_scale_reports_each_service_and_each_failure(host: Host) -> None:
    fake = host.manager()
    fake.answers["ScaleService"] = [control.ServiceView(), NotFound("no such service: db", hint="List them.")]
    result = host.swarmnet("service", "scale", "--detach", "web=5", "db=2")
    assert (result.status, result.out) == (1, "web scaled to 5\n")
    assert result.err == "Error: no such service: db\nList them.\n"
    sent = fake.requests["ScaleService"][0]
    assert sent == control.ScaleServiceRequest(ref="web", replicas=5, request_id=sent.request_id)


def test_swarm_update(host: Host) -> None:
    fake = host.manager()
    fake.answers["UpdateCluster"] = [control.GetClusterResponse()]
    assert host.swarmnet("swarm", "update", "--key-rotation-period", "6h").out == "Swarm updated.\n"
    assert fake.requests["UpdateCluster"][0].key_rotation_period.seconds == 6 * 3600


@pytest.mark.parametrize(
    ("flag", "value"), [("--encrypt-by-default", True), ("--no-encrypt-by-default", False)]
)
def test_encryption_by_default_is_switched_on_and_off(host: Host, flag: str, value: bool) -> None:
    fake = host.manager()
    fake.answers["UpdateCluster"] = [control.GetClusterResponse()]
    assert host.swarmnet("swarm", "update", flag).out == "Swarm updated.\n"
    (request,) = fake.requests["UpdateCluster"]
    assert request == control.UpdateClusterRequest(encrypt_by_default=value, request_id=request.request_id)


def test_server_exception_is_reported_without_a_traceback(host: Host) -> None:
    host.manager().answers["ListNetworks"] = [lambda _: 1 / 0]
    result = host.swarmnet("network", "ls")
    assert result.status == 1
    assert "Traceback" not in result.err
    assert result.err.startswith("Error: ")


def test_cli_exception_is_reported_without_a_traceback(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> None:
        raise ZeroDivisionError("division by zero")

    monkeypatch.setattr("swarmnet.cli.commands.network.command.Filter", broken)
    result = host.swarmnet("network", "ls")
    assert (result.status, result.out) == (1, "")
    assert result.err.startswith("Error: unexpected ZeroDivisionError: division by zero\nThis is a bug")


@pytest.mark.parametrize(
    ("verb", "role", "message"),
    [
        ("promote", types.ROLE_MANAGER, "Node {} promoted to a manager in the swarm.\n"),
        ("demote", types.ROLE_WORKER, "Manager {} demoted in the swarm.\n"),
    ],
)
def test_role_change_is_requested_by_id_and_prints_dockers_message(
    host: Host, verb: str, role: types.Role.ValueType, message: str
) -> None:
    fake = host.manager()
    was = types.ROLE_WORKER if role == types.ROLE_MANAGER else types.ROLE_MANAGER
    fake.answers["GetNode"] = [
        control.NodeView(node=types.Node(meta=types.Meta(id=id_), role=was)) for id_ in ("a" * 25, "b" * 25)
    ]
    fake.answers["UpdateNode"] = [control.NodeView()]
    assert host.swarmnet("node", verb, "x1", "x2").out == message.format("x1") + message.format("x2")
    sent = [(each.ref, each.role) for each in fake.requests["UpdateNode"]]
    assert sent == [("a" * 25, role), ("b" * 25, role)]


@pytest.mark.parametrize(
    ("verb", "role", "desired_role", "word"),
    [
        ("promote", types.ROLE_MANAGER, types.ROLE_UNSPECIFIED, "manager"),
        ("promote", types.ROLE_WORKER, types.ROLE_MANAGER, "manager"),
        ("demote", types.ROLE_WORKER, types.ROLE_UNSPECIFIED, "worker"),
        ("demote", types.ROLE_MANAGER, types.ROLE_WORKER, "worker"),
    ],
)
def test_role_change_is_skipped_if_already_requested(
    host: Host, verb: str, role: types.Role.ValueType, desired_role: types.Role.ValueType, word: str
) -> None:
    fake = host.manager()
    node = types.Node(meta=types.Meta(id="w" * 25), role=role, desired_role=desired_role)
    fake.answers["GetNode"] = [control.NodeView(node=node)]
    result = host.swarmnet("node", verb, "w1")
    assert (result.status, result.out) == (0, f"Node {'w' * 25} is already a {word}.\n")
    assert fake.requests["UpdateNode"] == []


def test_refused_role_change_does_not_stop_the_others(host: Host) -> None:
    fake = host.manager()
    fake.answers["GetNode"] = [control.NodeView(node=types.Node(role=types.ROLE_MANAGER))]
    refusal = FailedPrecondition(
        "attempting to demote the last manager of the swarm", hint="Promote another."
    )
    fake.answers["UpdateNode"] = [control.NodeView(), refusal]
    result = host.swarmnet("node", "demote", "m2", "m1")
    assert (result.status, result.out) == (1, "Manager m2 demoted in the swarm.\n")
    assert result.err == "Error: attempting to demote the last manager of the swarm\nPromote another.\n"


def test_refused_retry_says_that_the_first_attempt_may_have_taken_effect(host: Host) -> None:
    fake = host.manager()
    fake.answers["CreateNetwork"] = [OutcomeUnknown("late"), NoLeader()]
    result = host.swarmnet("network", "create", "my-net")
    assert "An earlier attempt may still take effect" in result.err
