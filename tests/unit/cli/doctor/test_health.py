"""Tests of the findings and fixes of `status` and `doctor`."""

import errno
import socket
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.unit import local_raft, sample_swarm
from tests.unit.fake_swarm import Host, make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.local_pb2 import LocalInfo
from swarmnet.cli.commands.network.connectivity import verdict
from swarmnet.cli.doctor import host_checks
from swarmnet.cli.doctor.conditions import condition_findings
from swarmnet.cli.doctor.findings import Finding
from swarmnet.cli.doctor.swarm_health import Swarm, egress, findings, host_findings, versions
from swarmnet.core.abilities import esp_row
from swarmnet.core.errors import Unavailable

NOW_S = sample_swarm.NOW_S


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    monkeypatch.setattr("swarmnet.cli.doctor.status._POLL_INTERVAL_S", 0)
    yield from make_host(tmp_path, capsys, monkeypatch)


def make_swarm(**changed: object) -> Swarm:
    """Return a healthy swarm with one manager and one worker, with the `changed` fields replaced."""
    member = control.RaftMemberStatus(node_id="m", hostname="m1", reachable=True)
    raft = control.RaftStatus(leader_id="m", members=[member])
    able = local_raft.capabilities()
    worker = types.Node(
        hostname="w1", role=types.ROLE_WORKER, state=types.NODE_STATE_READY, capabilities=able
    )
    fields: dict[str, object] = {"raft": raft, "nodes": [control.NodeView(node=worker)], **changed}
    return Swarm(**fields)  # type: ignore[arg-type]


def problems_of(swarm: Swarm) -> dict[str, str]:
    return {each.subject: each.message for each in findings(swarm, NOW_S) if each.state != "ok"}


def test_healthy_swarm_has_no_problems() -> None:
    assert problems_of(make_swarm()) == {}


def test_containers_of_a_silent_engine_are_a_problem(host: Host) -> None:
    able = types.NodeCapabilities(docker_driver=True, executors=["process"])
    node = types.Node(meta={"id": "n"}, hostname="w1", state=types.NODE_STATE_READY, capabilities=able)
    task = types.Task(node_id="n", state=types.TASK_STATE_RUNNING, desired_state=types.TASK_STATE_RUNNING)
    answers = host.manager().answers
    answers.update(_healthy_answers(make_swarm().raft))
    answers["ListNodes"] = [control.ListNodesResponse(nodes=[control.NodeView(node=node)])]
    answers["ListTasks"] = [control.ListTasksResponse(tasks=[task])]
    assert "engines" not in host.swarmnet("status").out, "a process needs no engine"
    answers["ListTasks"][0].tasks[0].container_id = "c"
    assert "Docker does not answer on w1" in host.swarmnet("status").out


def test_node_that_a_rotation_skipped_is_reported_with_network_and_cause() -> None:
    epoch = types.Epoch(skipped=[types.SkippedNodes(nodes=["id"], reason="MTU too large")])
    swarm = make_swarm(keys=[control.KeyView(name="net", scope=types.KeyScope(epochs=[epoch]))])
    swarm.workers[0].meta.id = "id"
    assert problems_of(swarm) == {"keys": "the key of net was rotated without w1: MTU too large"}


def test_refused_worker_is_shown_with_its_remedy_instead_of_removal() -> None:
    swarm, message = make_swarm(), "refused: its key is not listed. Accept its certificate."
    swarm.workers[0].MergeFrom(types.Node(state=types.NODE_STATE_DOWN, message=message))
    (finding,) = (each for each in findings(swarm, NOW_S) if each.subject == "workers")
    assert message in finding.message
    assert "node rm" not in finding.fix


def test_refused_manager_is_shown_with_its_remedy() -> None:
    swarm = make_swarm()
    swarm.workers[0].MergeFrom(types.Node(role=types.ROLE_MANAGER, message="refused: unlisted. Accept it."))
    assert problems_of(swarm)["refused manager"] == "w1 refused: unlisted. Accept it."


def test_only_managers_are_reported_without_a_leader() -> None:
    members = [
        control.RaftMemberStatus(hostname="m1", reachable=True),
        control.RaftMemberStatus(hostname="m2", absence=control.RAFT_ABSENCE_STOPPED),
    ]
    problems = list(findings(make_swarm(raft=control.RaftStatus(members=members)), NOW_S))
    assert [(each.subject, each.state) for each in problems] == [("managers", "problem")]
    assert problems[0].fix.startswith("On m2: `systemctl start")


def test_removal_is_not_suggested_for_unconfirmed_or_stranded_workers() -> None:
    cluster = types.Cluster()

    def workers_finding(*workers: types.Node) -> tuple[str, str]:
        for worker in workers:
            worker.role, worker.state = types.ROLE_WORKER, types.NODE_STATE_UNKNOWN
        swarm = make_swarm(cluster=cluster, nodes=[control.NodeView(node=each) for each in workers])
        (finding,) = (each for each in findings(swarm, NOW_S) if each.subject == "workers")
        return finding.message, finding.fix

    stranded = types.Node(hostname="w1", stranded=True, message="never told where managers are")
    restored = types.Node(hostname="w2", stranded=True, unconfirmed=True, message="a long story")
    message, fix = workers_finding(restored, stranded)
    assert message.endswith("w2 (awaiting confirmation after a restore), w1 (never told where managers are)")
    assert fix.startswith("Run `swarmnet node update --availability active w2`, and likewise for each")
    fix = workers_finding(stranded)[1]
    assert fix.startswith("On w1, run `swarmnet swarm reconnect ADDRESS` with any manager's address.")
    assert "keep running for 60 min; `swarmnet swarm update --reconnect-limit TIME`" in fix
    cluster.reconnect_limit.FromSeconds(2 * 3600)
    assert "keep running for 120 min" in workers_finding(stranded)[1]
    assert (
        "swarmnet node rm" in workers_finding(types.Node(hostname="w3", message="no heartbeat for 15 s"))[1]
    )


@pytest.mark.parametrize(
    ("version", "others", "state", "message"),
    [
        (9, 9, "ok", "0.9"),
        (8, 8, "warning", "0.8; 0.9 waits for w1 (0.8, down)"),
        (9, 8, "problem", "0.9; refused as too old: w1 (0.8, down)"),
    ],
)
def test_doctor_names_the_nodes_that_need_an_upgrade(
    version: int, others: int, state: str, message: str
) -> None:
    manager = types.Node(hostname="m1", role=types.ROLE_MANAGER, capabilities={"cluster_version": 9})
    worker = types.Node(hostname="w1", state=types.NODE_STATE_DOWN, data_path_address="::1", pair_key=b"key")
    worker.capabilities.cluster_version = others
    nodes = [control.NodeView(node=each) for each in (manager, worker)]
    finding = versions(make_swarm(cluster=types.Cluster(cluster_version=version), nodes=nodes))
    assert (finding.state, finding.message) == (state, message)


def test_missing_esp_is_a_warning_only_with_encrypted_networks() -> None:
    cannot = local_raft.capabilities(esp_row("no ESP\nLoad the kernel module: esp4"))
    node = types.Node(
        hostname="w1", role=types.ROLE_WORKER, state=types.NODE_STATE_READY, capabilities=cannot
    )
    nodes = [control.NodeView(node=node)]
    assert problems_of(make_swarm(nodes=nodes)) == {}
    encrypted = make_swarm(nodes=nodes, networks=[types.Network(encrypted=True)])
    (finding,) = (each for each in findings(encrypted, NOW_S) if each.state != "ok")
    assert (finding.subject, finding.fix) == ("encryption", "Load the kernel module: esp4")
    assert finding.message.endswith("no ESP on w1: no ESP")


def test_overdue_certificate_renewal_is_a_problem() -> None:
    node = types.Node(hostname="w1", role=types.ROLE_WORKER, state=types.NODE_STATE_READY)
    node.capabilities.CopyFrom(local_raft.capabilities())
    node.certificate_expires_at.FromSeconds(NOW_S + 86400 * 20)
    assert problems_of(make_swarm(nodes=[control.NodeView(node=node)])) == {}
    node.certificate_expires_at.FromSeconds(NOW_S + 86400 * 3)
    assert (
        "w1; the first expires in 3 days"
        in problems_of(make_swarm(nodes=[control.NodeView(node=node)]))["certificates"]
    )


def _healthy_answers(fake: control.RaftStatus) -> dict[str, Any]:
    nodes = control.ListNodesResponse(nodes=make_swarm().nodes)
    own: dict[str, Any] = {
        "GetRaftStatus": [fake],
        "ListNodes": [nodes],
        "ListServices": [control.ListServicesResponse()],
        "ListKeys": [control.ListKeysResponse()],
    }
    return {**sample_swarm.answers(), **own}


def test_status_wait_ends_when_the_swarm_becomes_healthy(host: Host) -> None:
    raft = make_swarm().raft
    answers = _healthy_answers(raft)
    answers["GetRaftStatus"] = [Unavailable("no"), Unavailable("no"), control.RaftStatus(), raft]
    host.manager().answers.update(answers)
    result = host.swarmnet("status", "--wait", "--wait-duration", "10m")
    assert (result.status, result.err) == (0, "")
    assert result.out.startswith("ok       managers")


def test_status_waits_for_a_ready_worker_that_has_not_reported(host: Host) -> None:
    answers = _healthy_answers(make_swarm().raft)
    answers["ListNodes"][0].nodes[-1].awaited = True
    host.manager().answers.update(answers)
    assert host.swarmnet("status").status == 0
    result = host.swarmnet("status", "--wait", "--wait-duration", "50ms")
    assert (result.status, "whose tasks may have ended" in result.out) == (2, True)


def test_status_wait_times_out_and_reports_the_problem(host: Host) -> None:
    host.manager().answers.update({**_healthy_answers(control.RaftStatus())})
    result = host.swarmnet("status", "--wait", "--wait-duration", "50ms")
    assert (result.status, "there is no leader" in result.out) == (2, True)


def test_missing_kernel_features_list_the_modules_to_load() -> None:
    (kernel,) = host_checks._kernel(lambda argv: "vxlan" not in argv)
    assert (kernel.state, kernel.fix) == ("problem", "modprobe -a vxlan")


@pytest.mark.extended
def test_missing_conntrack_timeouts_are_a_hint() -> None:
    assert list(host_checks._udp_timeouts(host_checks._works)) == []
    (finding,) = host_checks._udp_timeouts(lambda _: False)
    assert (finding.label, finding.state) == ("hint", "ok")


def test_old_kernel_without_mount_setattr_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    assert list(host_checks._process_tasks([])) == []

    def lacking(result: int, what: str) -> int:
        raise OSError(errno.ENOSYS, what)

    monkeypatch.setattr(host_checks.libc, "check", lacking)
    monkeypatch.setattr(host_checks, "_ENGINES", ())
    (finding,) = host_checks._process_tasks([])
    assert (finding.state, "Linux 5.12" in finding.fix) == ("problem", True)
    monkeypatch.setattr(host_checks, "_ENGINES", ("/run/docker.sock",))
    monkeypatch.setattr(host_checks, "connect_error", lambda _: "")
    (finding,) = host_checks._process_tasks(["worker"])
    assert finding.state == "warning", "a Docker engine can run the tasks"
    assert list(host_checks._process_tasks(["manager"])) == []


def test_missing_libseccomp_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_checks.seccomp, "_LIBRARY", "libseccomp.so.none")
    monkeypatch.setattr(host_checks, "_ENGINES", ())
    host_checks.seccomp._load.cache_clear()
    (finding,) = host_checks._process_tasks(["worker"])
    assert finding.state == "problem"
    assert "install libseccomp" in finding.fix


@pytest.mark.parametrize(("encrypted", "label"), [(False, "hint"), (True, "problem")])
def test_missing_esp_is_a_problem_only_if_a_network_needs_it(
    host: Host, monkeypatch: pytest.MonkeyPatch, encrypted: bool, label: str
) -> None:
    lack = Finding("ESP", "no ESP", "problem", "modprobe esp4")
    monkeypatch.setattr(host_checks, "host_findings", lambda *_: [lack])
    swarm = make_swarm(networks=[types.Network(name="net", encrypted=encrypted)])
    swarm.workers[0].capabilities.Clear()
    monkeypatch.setattr("swarmnet.cli.doctor.swarm_health.read", lambda _: swarm)
    host.manager().answers["GetHealth"] = [control.GetHealthResponse()]
    assert host.swarmnet("doctor").out.split()[:2] == [label, "ESP"]
    assert host.swarmnet("doctor", "--host-only").out.split()[:2] == ["problem", "ESP"]


def test_doctor_on_a_worker_says_briefly_that_the_swarm_is_not_checked(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_checks, "host_findings", lambda *_: [])
    host.worker()
    assert host.swarmnet("doctor").out == "ok       swarm  not checked: this host is not a manager\n"


def test_iptables_probes_wait_for_the_xtables_lock() -> None:
    probes = [each for each in host_checks._FIREWALLS.values() if each.startswith("iptables")]
    assert len(probes) == 2
    assert all(" -w " in each for each in probes)


def test_port_in_use_by_another_program_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = host_checks._Port("worker", taken.getsockname()[1], socket.SOCK_STREAM)
        monkeypatch.setattr(host_checks, "_PORTS", (port,))
        assert host_checks._ports([], ()).message == f"in use: {port.number}/tcp (swarmnet-worker)"
        assert host_checks._ports(["worker"], ()).state == "ok"


@pytest.mark.parametrize(
    ("underlay", "state"), [(("eth0", 1500), "ok"), (("eth0", 1400), "hint"), (("eth0", 600), "problem")]
)
def test_underlay_mtu_finding(underlay: tuple[str, int], state: str) -> None:
    assert host_checks._mtu(underlay, []).label == state


def test_mtu_is_that_of_the_workers_data_path() -> None:
    address = host_checks._data_path(LocalInfo(data_path="127.0.0.1"))
    assert host_checks._underlay(address) == ("lo", 65536)
    assert host_checks._mtu(("wg0", 1280), ["worker"], 6).message.endswith("up to 1176")


def test_host_checks_run_on_this_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_checks, "_ENGINES", (str(tmp_path / "docker.sock"),))
    problems = list(host_checks.host_findings(str(tmp_path), str(tmp_path)))
    assert {each.subject for each in problems} >= {
        "daemons",
        "kernel",
        "ports",
        "MTU",
        "clock",
        "disk",
        "engine",
    }


def test_problem_finding_requires_a_fix() -> None:
    with pytest.raises(AssertionError, match="no fix"):
        Finding("disk", "slow", "warning")


def test_failed_tunnel_is_a_problem_and_its_silence_is_not_blamed_on_a_firewall() -> None:
    failed = types.NodeCondition(kind=types.CONDITION_KIND_TUNNEL_FAILED, subject="port taken\nFree it.")
    silent = types.NodeCondition(kind=types.CONDITION_KIND_BLOCKED, transport=types.TRANSPORT_ESP_IN_UDP)
    blocked, tunnel = condition_findings([(failed, "w1", "w2"), (silent, "w1", "w2")])
    assert (tunnel.state, tunnel.message.endswith(": port taken"), tunnel.fix) == (
        "problem",
        True,
        "Free it.",
    )
    assert "firewall" not in blocked.fix


def test_connectivity_verdicts() -> None:
    assert verdict(health.Reach(answered=True, whole=True)) == "ok"
    assert verdict(health.Reach(answered=True, mtu=1400)).startswith("packets of 1400 bytes are lost")
    assert verdict(health.Reach()).startswith("no answer")


def test_dump_lists_failed_items_and_never_overwrites(host: Host, tmp_path: Path) -> None:
    file = tmp_path / "dump.tar.gz"
    result = host.swarmnet("debug", "dump", str(file))
    assert (result.status, result.out) == (0, f"{file}\n")
    assert file.stat().st_mode & 0o777 == 0o600
    with tarfile.open(file) as bundle:
        errors = bundle.extractfile("swarmnet-debug/errors.txt")
        assert errors is not None
        assert b"swarm/nodes.json: Cannot connect" in errors.read()
    again = host.swarmnet("debug", "dump", str(file))
    assert (again.status, "already exists" in again.err) == (1, True)


def test_mixed_worker_versions_are_a_warning() -> None:
    nodes = [
        health.NodeHealth(node_id=name, version=version) for name, version in (("a", "1.0"), ("b", "1.1"))
    ]
    by_subject = {each.subject: each for each in host_findings(control.GetHealthResponse(nodes=nodes))}
    assert (by_subject["releases"].state, by_subject["releases"].message) == (
        "warning",
        "workers run different versions: 1.0, 1.1",
    )
    same = {each.subject: each for each in host_findings(control.GetHealthResponse(nodes=nodes[:1]))}
    assert same["releases"].message == "all workers run 1.0"


def test_egress_finding_lists_networks_with_open_egress() -> None:
    plain, opened = types.Network(name="web"), types.Network(name="metadata", options={"open-egress": ""})
    raft = control.RaftStatus()
    assert "except on" not in egress(Swarm(raft, networks=[plain])).message
    finding = egress(Swarm(raft, networks=[plain, opened]))
    assert "except on metadata" in finding.message
    assert finding.name == "egress"


@pytest.mark.parametrize("path", [None, "/usr/sbin/nft"])
def test_nftables_is_suggested_only_if_missing(monkeypatch: pytest.MonkeyPatch, path: str | None) -> None:
    monkeypatch.setattr(host_checks.shutil, "which", lambda _: path)
    (finding,) = host_checks._udp_timeouts(lambda _: False)
    assert ("apt-get" in finding.fix) == (path is None)


def test_the_fallback_counts_only_while_probes_find_no_cut_path() -> None:
    worker = LocalInfo(state="active")
    assert host_checks._firewalled_host(["worker"], {"worker": worker}).fallback
    worker.conditions.add(kind="CONDITION_KIND_BLOCKED", transport="TRANSPORT_ESP")
    assert not host_checks._firewalled_host(["worker"], {"worker": worker}).fallback


def test_incomplete_networking_is_a_problem():
    hint = "any words"
    swarm = make_swarm(services=[control.ServiceView(hints=[hint], network_hints=[hint])])
    assert hint in problems_of(swarm)["task networks"]
