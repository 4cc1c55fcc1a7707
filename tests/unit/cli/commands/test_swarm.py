"""Tests of `swarmnet swarm`, `run` and `info`, which use the local daemons' sockets."""

import json
import os
import stat
from io import BytesIO, TextIOWrapper
from pathlib import Path
from typing import Any

import pytest
from tests.unit.fake_swarm import FakeSwarm, Host

from swarmnet.api.v1 import ca_pb2, local_pb2
from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, SwarmScoped

TOKEN = f"SWMTKN-1-{'d' * 50}-{'s' * 25}"
REFUSAL = SwarmScoped(
    "swarm-scoped network (net) is not compatible with `swarmnet run` or `docker run`. "
    "This network can only be used by a swarm service.",
    hint="swarmnet service create --name NAME --network net my-image",
)


def _joinable(fake: FakeSwarm) -> FakeSwarm:
    fake.answers["Join"] = [local_pb2.JoinResponse(node_id="n" * 25)]
    fake.answers["Leave"] = [local_pb2.LeaveResponse()]
    fake.answers["Reconnect"] = [local_pb2.ReconnectResponse()]
    return fake


def test_init_prints_the_join_command(host: Host) -> None:
    fake = host.manager()
    fake.answers["Init"] = [
        local_pb2.InitResponse(node_id="m" * 25, worker_token=TOKEN, address="10.0.0.1:2378")
    ]
    line = "swarm init --key-rotation-period 6h --key-rotation-deadline 90s --default-addr-pool 10.20.0.0/16"
    assert host.swarmnet(*line.split(), "--default-addr-pool-mask-length", "26").out == (
        f"Swarm initialized: current node ({'m' * 25}) is now a manager.\n"
        "\n"
        "To add a worker to this swarm, run the following command:\n"
        "\n"
        f"    swarmnet swarm join --token {TOKEN} 10.0.0.1:2378\n"
        "\n"
        "To add a manager to this swarm, run 'swarmnet swarm join-token manager' and follow "
        "the instructions.\n"
    )
    (request,) = fake.requests["Init"]
    assert request.key_rotation_period.seconds == 6 * 3600
    assert request.key_rotation_deadline.seconds == 90
    assert (request.address_pools, request.subnet_prefix_length) == (["10.20.0.0/16"], 26)


def test_a_second_init_is_refused(host: Host) -> None:
    error = FailedPrecondition("This node is already part of a swarm.", hint="Leave it first.")
    host.manager().answers["Init"] = [error]
    result = host.swarmnet("swarm", "init")
    assert (result.status, result.err) == (
        1,
        "Error: This node is already part of a swarm.\nLeave it first.\n",
    )


@pytest.mark.parametrize("how", ["--token TOKEN", "--token-file FILE", "--token -", "--token-file -"])
def test_join_reads_the_token_from_option_file_or_stdin(
    host: Host, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    fake = _joinable(host.worker())
    file = host.run_dir / "token"
    file.write_text(f"{TOKEN}\n")
    monkeypatch.setattr("sys.stdin", TextIOWrapper(BytesIO(f"{TOKEN}\n".encode("utf-16"))))
    arguments = how.replace("TOKEN", TOKEN).replace("FILE", str(file)).split()
    result = host.swarmnet("swarm", "join", *arguments, "10.0.0.1:2378", "10.0.0.2")
    assert (result.status, result.out) == (0, "This node joined a swarm as a worker.\n")
    wanted = local_pb2.JoinRequest(token=TOKEN, addresses=["10.0.0.1:2378", "10.0.0.2"])
    assert fake.requests["Join"] == [wanted]


def test_a_manager_joins_as_a_manager(host: Host) -> None:
    _joinable(host.manager())
    out = host.swarmnet("swarm", "join", "--token", TOKEN, "m1").out
    assert out == "This node joined a swarm as a manager.\n"


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("swarm join m1", "Error: exactly one join token is required"),
        (f"swarm join --token {TOKEN} --token-file x m1", "Error: exactly one join token is required"),
        ("swarm join --token-file /nowhere m1", "Error: cannot read the token file /nowhere: No such file"),
        (f"swarm join --token {TOKEN}", "Error: Missing argument"),
    ],
)
def test_join_rejects_invalid_arguments(host: Host, line: str, says: str) -> None:
    fake = _joinable(host.worker())
    result = host.swarmnet(*line.split())
    assert (result.status, result.out) == (1, "")
    assert result.err.startswith(says)
    assert TOKEN not in result.err
    assert fake.requests == {}


@pytest.mark.parametrize("kind", ["worker", "manager"])
def test_reconnect_sends_the_manager_addresses(host: Host, kind: str) -> None:
    fake = host.worker() if kind == "worker" else host.manager()
    fake.answers["Reconnect"] = [local_pb2.ReconnectResponse(answered=["10.0.0.7:2377"])]
    result = host.swarmnet("swarm", "reconnect", "10.0.0.7", "10.0.0.8")
    assert (result.status, result.out) == (0, f"This {kind} now also looks for managers at 10.0.0.7:2377.\n")
    assert fake.requests["Reconnect"] == [local_pb2.ReconnectRequest(addresses=["10.0.0.7", "10.0.0.8"])]


def test_printed_join_command_joins_the_worker_of_a_host_with_both_daemons(host: Host) -> None:
    manager, worker = _joinable(host.manager()), _joinable(host.worker())
    assert host.swarmnet("swarm", "join", "--token", "x", "m1").status == 0
    assert (len(manager.requests), len(worker.requests)) == (0, 1)
    assert host.swarmnet("swarm", "join", "--token", "x", "m1", "--manager").status == 0
    assert len(manager.requests) == 1


@pytest.mark.parametrize("verb", ["leave", "reconnect m1"])
def test_host_with_both_daemons_requires_selecting_one(host: Host, verb: str) -> None:
    manager, worker = _joinable(host.manager()), _joinable(host.worker())
    result = host.swarmnet("swarm", *verb.split())
    assert (result.status, result.out) == (1, "")
    assert result.err.endswith("Select one with --manager or --worker.\n")
    assert host.swarmnet("swarm", *verb.split(), "--worker").status == 0
    assert (len(manager.requests), len(worker.requests)) == (0, 1)
    assert host.swarmnet("swarm", *verb.split(), "--manager").status == 0
    assert (len(manager.requests), len(worker.requests)) == (1, 1)


def test_stale_socket_is_ignored(host: Host) -> None:
    _joinable(host.manager())
    host.stop()
    (host.run_dir / "manager.sock").touch()
    _joinable(host.worker())
    assert host.swarmnet("swarm", "leave", "--force").out == "Node left the swarm.\n"


def test_error_when_no_daemon_is_running(host: Host) -> None:
    result = host.swarmnet("swarm", "leave")
    assert result.status == 1
    assert result.err.startswith(
        f"Error: Cannot connect to a swarmnet daemon in {host.run_dir}. Is swarmnet-"
    )
    assert "Is swarmnet-manager running?" in host.swarmnet("swarm", "init").err


def _with_tokens(host: Host) -> FakeSwarm:
    fake = host.manager()
    tokens = control.GetJoinTokensResponse(
        worker=TOKEN, manager=f"{TOKEN[:-1]}m", manager_address="10.0.0.1:2378"
    )
    fake.answers["GetJoinTokens"] = [tokens]
    fake.answers["RotateJoinToken"] = [tokens]
    return fake


def test_join_token(host: Host) -> None:
    _with_tokens(host)
    assert host.swarmnet("swarm", "join-token", "-q", "worker").out == f"{TOKEN}\n"
    assert host.swarmnet("swarm", "join-token", "manager").out == (
        "To add a manager to this swarm, run the following command:\n"
        "\n"
        f"    swarmnet swarm join --token {TOKEN[:-1]}m 10.0.0.1:2378\n"
        "\n"
    )


def test_join_token_rotate(host: Host) -> None:
    fake = _with_tokens(host)
    out = host.swarmnet("swarm", "join-token", "--rotate", "worker").out
    assert out.startswith("Successfully rotated worker join token.\n\nTo add a worker")
    assert fake.requests["RotateJoinToken"] == [control.RotateJoinTokenRequest(role=types.ROLE_WORKER)]


def test_credentials_writes_three_private_files(host: Host, tmp_path: Path) -> None:
    fake = host.manager()
    fake.answers["IssueClientCertificate"] = [
        ca_pb2.IssueCertificateResponse(
            certificate_pem="CERT", root_certificate_pem="ROOT", manager_addresses=["m1:2377", "m2:2377"]
        )
    ]
    folder = tmp_path / "new" / "credentials"
    out = host.swarmnet("swarm", "credentials", str(folder)).out
    assert out.splitlines()[:2] == [
        "export SWARMNET_HOST=m1:2377,m2:2377",
        f"export SWARMNET_CACERT={folder}/ca.pem",
    ]
    assert (folder / "cert.pem").read_text() == "CERT"
    assert "PRIVATE KEY" in (folder / "key.pem").read_text()
    assert {stat.S_IMODE(os.stat(folder / name).st_mode) for name in os.listdir(folder)} == {0o600}
    assert fake.requests["IssueClientCertificate"][0].csr_pem.startswith("-----BEGIN CERTIFICATE REQUEST")


def test_read_only_credentials_are_requested(host: Host, tmp_path: Path) -> None:
    fake, files = host.manager(), tmp_path / "new"
    fake.answers["IssueClientCertificate"] = [ca_pb2.IssueCertificateResponse(certificate_pem="CERT")]
    result = host.swarmnet("swarm", "credentials", "--read-only", "--name", "graphs", str(files))
    assert (result.status, files.exists()) == (0, True)
    request = fake.requests["IssueClientCertificate"][0]
    assert (request.another, request.name, request.read_only) == (True, "graphs", True)


def test_credentials_are_listed_and_removed(host: Host) -> None:
    fake = host.manager()
    alice = types.Client(id="a" * 25, name="alice", made_by="root@m1")
    old = types.Client(id="o" * 25, name="client-1", read_only=True)
    gone = types.Client(id="g" * 25, name="gone", removed=True)
    fake.answers["ListClients"] = [control.ListClientsResponse(clients=[old, gone, alice])]
    fake.answers["RemoveClient"] = [control.RemoveClientResponse(id="a" * 25, made=["thief"])]
    shown = "{{.Name}} {{.Access}} {{.MadeBy}}"
    assert host.swarmnet("swarm", "credentials", "ls", "--format", shown).out.splitlines() == [
        "alice full root@m1",
        "client-1 read-only an earlier release",
    ]
    assert host.swarmnet("swarm", "credentials", "ls", "-qf", "status=removed").out == f"{'g' * 25}\n"
    result = host.swarmnet("swarm", "credentials", "rm", "alice")
    assert (result.status, result.out) == (0, "alice\n")
    assert "swarmnet swarm credentials rm thief" in result.err
    assert fake.requests["RemoveClient"] == [control.GetRequest(ref="alice")]


def test_run_is_refused_by_the_managers(host: Host) -> None:
    fake = host.manager()
    fake.answers["AttachNetwork"] = [REFUSAL]
    result = host.swarmnet("run", "--network", "net", "my-image", "sleep", "--help")
    assert (result.status, result.out, result.err) == (1, "", f"Error: {REFUSAL}\n")
    wanted = control.AttachNetworkRequest(ref="net", image="my-image", command=["sleep", "--help"])
    assert fake.requests["AttachNetwork"] == [wanted]


def test_run_is_refused_by_a_worker(host: Host) -> None:
    host.worker().pieces = [REFUSAL]
    result = host.swarmnet("run", "--network", "net", "my-image")
    assert (result.status, result.out, result.err) == (1, "", f"Error: {REFUSAL}\n")


def test_run_relays_output_and_exit_status(host: Host) -> None:
    host.manager()
    waits = local_pb2.AttachEvent(message="no room")
    pieces = [waits, local_pb2.AttachEvent(output=b"one "), local_pb2.AttachEvent(output=b"two")]
    end = local_pb2.AttachEvent(ended=True, exit_code=3, message="the command ended with 3")
    host.worker().pieces = [*pieces, end]
    result = host.swarmnet("run", "--network", "net", "my-image")
    assert (result.status, result.out) == (3, "one two")
    assert result.err == "Waiting: no room\nthe command ended with 3\n"


def test_run_accepts_the_task_options_of_services(host: Host) -> None:
    fake = host.worker()
    fake.pieces = [local_pb2.AttachEvent(ended=True)]
    options = "--user 10001 --mount type=tmpfs,target=/cache --env A=1 --limit-memory 64M --cap-drop ALL"
    assert host.swarmnet("run", "--network", "net", *options.split(), "my-image").status == 0
    (request,) = fake.requests["AttachWith"]
    assert request.spec == types.ServiceSpec(
        user="10001",
        mounts=[types.Mount(type=types.MOUNT_TYPE_TMPFS, target="/cache")],
        env=["A=1"],
        limits=types.Resources(memory_bytes=64 << 20),
        cap_drop=["ALL"],
    )
    refused = host.swarmnet("run", "--network", "net", "--secret", "key", "my-image")
    assert "No such option" in refused.err


def test_run_with_an_empty_entrypoint_drops_the_images(host: Host) -> None:
    fake = host.worker()
    fake.pieces = [local_pb2.AttachEvent(ended=True)]
    assert host.swarmnet("run", "--network", "net", "--entrypoint", "", "my-image", "sh").status == 0
    assert [list(each.spec.entrypoint) for each in fake.requests["AttachWith"]] == [[""]]


def test_run_accepts_docker_run_option_names(host: Host) -> None:
    fake = host.worker()
    fake.pieces = [local_pb2.AttachEvent(ended=True)]
    options = "--rm -m 64M --cpus 0.5 --pids-limit 9 --add-host db:192.0.2.7 --group-add adm -l a=b"
    assert host.swarmnet("run", "--network", "net", *options.split(), "my-image").status == 0
    (request,) = fake.requests["AttachWith"]
    assert request.spec == types.ServiceSpec(
        limits=types.Resources(memory_bytes=64 << 20, nano_cpus=500_000_000, pids=9),
        dns=types.DnsConfig(hosts=["db:192.0.2.7"]),
        groups=["adm"],
        container_labels=["a=b"],
    )


def test_run_rejects_a_second_network(host: Host) -> None:
    result = host.swarmnet("run", "--network", "a", "--network", "b", "my-image")
    assert result.status == 1
    assert "`run` supports only one network, but got a and b" in result.err


def test_run_fails_on_a_host_without_a_worker(host: Host) -> None:
    host.manager().answers["AttachNetwork"] = [control.RemoveResponse()]
    assert host.swarmnet("run", "--network", "net", "my-image").status == 1


def _info(**fields: Any) -> local_pb2.LocalInfo:
    return local_pb2.LocalInfo(version="1.2.3", role=types.ROLE_WORKER, **fields)


def test_info_summarizes_the_daemon(host: Host) -> None:
    refused = {"dropped_replayed": 1, "dropped_forged": 3}
    info = _info(state="active", node_id="n" * 25, cluster_id="c" * 25, running_tasks=2, refused=refused)
    host.worker().answers["GetInfo"] = [info]
    assert [" ".join(line.split()) for line in host.swarmnet("info").out.splitlines()] == [
        "Version: 1.2.3",
        "Role: worker",
        "Swarm: active",
        f"NodeID: {'n' * 25}",
        f"ClusterID: {'c' * 25}",
        "Manager: none",
        "Running tasks: 2",
        "Refused:",
        "dropped_forged: 3",
        "dropped_replayed: 1",
    ]


@pytest.mark.parametrize(("role", "controls"), [(types.ROLE_WORKER, "false"), (types.ROLE_MANAGER, "true")])
def test_info_format_has_dockers_swarm_fields(host: Host, role: types.Role.ValueType, controls: str) -> None:
    info = local_pb2.LocalInfo(version="1.2.3", role=role, state="active", node_id="n1")
    host.worker().answers["GetInfo"] = [info]
    template = "{{.Swarm.LocalNodeState}} {{.Swarm.NodeID}} {{.Swarm.ControlAvailable}}"
    assert host.swarmnet("info", "--format", template).out == f"active n1 {controls}\n"
    assert json.loads(host.swarmnet("info", "--format", "json").out)["ServerVersion"] == "1.2.3"


def test_info_shows_the_cluster_version_and_what_holds_it_back(host: Host) -> None:
    held_by = [f"w{n} (0.2)" for n in range(1, 8)]
    info = local_pb2.LocalInfo(state="active", cluster_version=2, version_held_by=held_by)
    host.worker().answers["GetInfo"] = [info]
    text = " ".join(host.swarmnet("info").out.split())
    assert f"Cluster version: 0.2 Held back by: {', '.join(held_by[:5])} and 2 more" in text
    swarm = json.loads(host.swarmnet("info", "--format", "json").out)["Swarm"]
    assert (swarm["ClusterVersion"], swarm["ClusterVersionHeldBy"]) == ("0.2", held_by)


def test_info_gives_scripts_the_workers_connected_manager(host: Host) -> None:
    info = local_pb2.LocalInfo(role=types.ROLE_WORKER, state="active", manager_id="m1")
    host.worker().answers["GetInfo"] = [info]
    assert host.swarmnet("info", "--worker", "--format", "{{.Swarm.ConnectedManager}}").out == "m1\n"


def test_info_reports_a_managers_problem_and_fix(host: Host) -> None:
    fake = host.manager()
    fake.answers["GetInfo"] = [local_pb2.LocalInfo(version="1.2.3", role=types.ROLE_MANAGER, state="active")]
    members = [
        control.RaftMemberStatus(node_id="1", hostname="m1", reachable=True),
        control.RaftMemberStatus(node_id="2", hostname="m2", absence=control.RAFT_ABSENCE_REFUSES),
    ]
    fake.answers["GetRaftStatus"] = [control.RaftStatus(members=members)]
    output = host.swarmnet("info").out
    assert "this manager was removed from the swarm: m2 continues without it" in output
    assert "If that swarm lacks no changes, run `swarmnet swarm leave --force` here and join again." in output
    members[1].reachable, members[1].absence = True, control.RAFT_ABSENCE_UNSPECIFIED
    fake.answers["GetRaftStatus"] = [control.RaftStatus(leader_id="1", members=members)]
    assert "Managers" not in host.swarmnet("info").out


@pytest.mark.parametrize(("state", "status"), [("inactive", 0), ("active", 0), ("error", 1)])
def test_info_exit_status_reflects_health(host: Host, state: str, status: int) -> None:
    host.worker().answers["GetInfo"] = [_info(state=state, error="disk full" if status else "")]
    result = host.swarmnet("info", "--quiet")
    assert (result.status, result.out) == (status, "")
    assert ("disk full" in result.err) is bool(status)


def test_ca_prints_the_root_and_rotation_progress(host: Host) -> None:
    fake = host.manager()
    cluster = types.Cluster(root_certificate_pem="ROOT\n", root_digest="old")
    fake.answers["GetCluster"] = [control.GetClusterResponse(cluster=cluster)]
    result = host.swarmnet("swarm", "ca")
    assert (result.status, result.out, result.err) == (0, "ROOT\n", "")
    cluster.root_rotation.root_digest = "new"
    fake.answers["GetCluster"] = [control.GetClusterResponse(cluster=cluster)]
    down = types.NODE_STATE_DOWN
    fake.answers["ListNodes"] = [_nodes(m1=("new", ["new", "old"]), w1=("old", ["old"]), w2=("", [], down))]
    fake.answers["ListClients"] = [control.ListClientsResponse()]
    result = host.swarmnet("swarm", "ca")
    assert (result.status, result.out) == (0, "ROOT\n")
    assert result.err.splitlines() == [
        "The root certificate is being rotated.",
        "desired root digest: new",
        "  rotated TLS certificates: 1/3 nodes",
        "  rotated CA certificates: 0/3 nodes",
        "  waiting for: w1, w2 (down)",
    ]


def _nodes(**nodes: Any) -> control.ListNodesResponse:
    views = [control.NodeView(node=_node(name, *fields)) for name, fields in nodes.items()]
    return control.ListNodesResponse(nodes=views)


def _node(
    name: str, root: str, trusted: list[str], state: types.NodeState.ValueType = types.NODE_STATE_READY
) -> types.Node:
    node = types.Node(hostname=name, certificate_root=root, trusted_roots=trusted, state=state)
    node.meta.id = f"id-{name}"
    return node


def test_ca_rotate_follows_every_node_and_prints_the_new_root(host: Host, tmp_path: Path) -> None:
    fake = host.manager()
    rotating = types.Cluster(root_certificate_pem="OLD\n", root_digest="old")
    rotating.root_rotation.root_digest = "new"
    ended = types.Cluster(meta=types.Meta(version=9), root_certificate_pem="NEW\n", root_digest="new")
    fake.answers["RotateRootCertificate"] = [control.GetClusterResponse(cluster=rotating)]
    fake.answers["GetCluster"] = [control.GetClusterResponse(cluster=each) for each in (rotating, ended)]
    fake.answers["ListNodes"] = [_nodes(m1=("old", ["old"]))]
    fake.answers["ListClients"] = [control.ListClientsResponse()]
    updated = control.WatchEvent.UPDATED
    for node in (_node("m1", "new", ["new", "old"]), _node("m1", "new", ["new"])):
        fake.events.put(control.WatchEvent(action=updated, node=node))
        if len(node.trusted_roots) == 2:
            fake.events.put(control.WatchEvent(action=updated, cluster=ended))
    for name in ("cert", "key"):
        (tmp_path / name).write_text(name.upper())
    line = f"swarm ca --rotate --ca-cert {tmp_path}/cert --ca-key {tmp_path}/key --cert-expiry 2h"
    result = host.swarmnet(*line.split())
    assert result.status == 0
    assert result.err.startswith("Run `swarmnet swarm backup` once the rotation is complete.")
    assert result.out.splitlines() == [
        "desired root digest: new",
        "  rotated TLS certificates: 0/1 nodes",
        "  rotated CA certificates: 0/1 nodes",
        "  waiting for: m1",
        "  rotated TLS certificates: 1/1 nodes",
        "  rotated CA certificates: 1/1 nodes",
        "NEW",
    ]
    (request,) = fake.requests["RotateRootCertificate"]
    assert (request.root_certificate_pem, request.root_key_pem) == ("CERT\n", "KEY\n")
    assert request.certificate_lifetime.seconds == 7200
    assert request.request_id


def test_superseded_root_rotation_fails(host: Host) -> None:
    fake = host.manager()
    rotating, other = (types.Cluster(root_digest="old") for _ in range(2))
    rotating.root_rotation.root_digest, other.root_rotation.root_digest = "new", "newer"
    fake.answers["RotateRootCertificate"] = [control.GetClusterResponse(cluster=rotating)]
    fake.answers["GetCluster"] = [control.GetClusterResponse(cluster=other)]
    fake.answers["ListNodes"] = [_nodes(m1=("old", ["old"]))]
    fake.answers["ListClients"] = [control.ListClientsResponse()]
    result = host.swarmnet("swarm", "ca", "--rotate", "-q")
    assert (result.status, result.out) == (1, "")
    assert "this root certificate rotation was superseded by another one" in result.err


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("--cert-expiry 2h", "--cert-expiry requires --rotate"),
        ("--ca-cert x", "--ca-cert requires --rotate"),
        ("-d", "--detach requires --rotate"),
        ("--rotate --ca-cert /nowhere --ca-key /nowhere", "cannot read /nowhere: No such file"),
        ("--rotate --cert-expiry soon", "invalid duration 'soon' for --cert-expiry"),
    ],
)
def test_ca_rejects_invalid_options(host: Host, line: str, says: str) -> None:
    host.manager()
    result = host.swarmnet("swarm", "ca", *line.split())
    assert (result.status, result.out) == (1, "")
    assert says in result.err


def test_der_certificate_gets_a_conversion_hint(host: Host, tmp_path: Path) -> None:
    host.manager()
    (tmp_path / "root.der").write_bytes(bytes.fromhex("3082018f30820135a003020102"))
    result = host.swarmnet("swarm", "ca", "--rotate", "--ca-cert", f"{tmp_path}/root.der")
    assert f"`openssl x509 -inform DER -in {tmp_path}/root.der`" in result.err


def test_cert_expiry_is_set_at_init_and_by_update(host: Host) -> None:
    fake = host.manager()
    fake.answers["Init"] = [local_pb2.InitResponse(worker_token=TOKEN)]
    fake.answers["UpdateCluster"] = [control.GetClusterResponse()]
    assert host.swarmnet("swarm", "init", "--cert-expiry", "48h").status == 0
    assert host.swarmnet("swarm", "update", "--cert-expiry", "1h").out == "Swarm updated.\n"
    assert fake.requests["Init"][0].certificate_lifetime.seconds == 48 * 3600
    (update,) = fake.requests["UpdateCluster"]
    assert update.certificate_lifetime.seconds == 3600
    assert not update.HasField("key_rotation_period")
