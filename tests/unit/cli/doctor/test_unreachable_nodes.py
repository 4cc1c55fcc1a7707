"""Tests of how `node ls`, `status` and `doctor` report unreachable workers and duplicate hostnames."""

from types import SimpleNamespace

import pytest
from tests.unit import local_raft

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands import node
from swarmnet.cli.doctor import host_checks
from swarmnet.cli.doctor.swarm_health import Swarm, findings
from swarmnet.core.identity.hosts import NamedNode

WHY = "no interface here has 192.0.2.1"


def _node(state: types.NodeState.ValueType) -> types.Node:
    capabilities = local_raft.capabilities(unreachable=WHY)
    return types.Node(hostname="w1", role=types.ROLE_WORKER, state=state, capabilities=capabilities)


def test_unreachable_worker_is_shown_in_node_ls_and_status() -> None:
    view = control.NodeView(node=_node(types.NODE_STATE_READY))
    assert node._row(view)["Status"] == "Ready (unreachable)"
    assert node._row(control.NodeView(node=_node(types.NODE_STATE_DOWN)))["Status"] == "Down"
    raft = control.RaftStatus(leader_id="m", members=[control.RaftMemberStatus(node_id="m", reachable=True)])
    wrong = {
        each.subject: each.message for each in findings(Swarm(raft, nodes=[view]), 0) if each.state != "ok"
    }
    assert wrong == {"workers": f"0 of 1 workers ready; not ready: w1 ({WHY})"}


def test_duplicate_hostname_is_shown_with_its_fix() -> None:
    taken = types.Node(meta=types.Meta(id="w" * 25), hostname="w1", role=types.ROLE_WORKER, name_taken=True)
    taken.state = types.NODE_STATE_READY
    view = control.NodeView(node=taken)
    assert node._row(view)["Status"] == "Ready"
    assert node._row(view)["NameTaken"] == "yes"
    raft = control.RaftStatus(leader_id="m", members=[control.RaftMemberStatus(node_id="m", reachable=True)])
    assert "--accept-name" in node.document(NamedNode(view))["Status"]["Message"]
    states = {each.subject: each for each in findings(Swarm(raft, nodes=[view]), 0)}
    assert (states["workers"].state, states["workers' names"].state) == ("ok", "warning")
    assert f"`swarmnet node update --accept-name {taken.meta.id}`" in states["workers' names"].fix


def test_doctor_reports_the_local_daemons_error(monkeypatch: pytest.MonkeyPatch) -> None:
    infos = {"worker": local.LocalInfo(error=WHY), "manager": local.LocalInfo()}
    monkeypatch.setattr(
        host_checks, "find_daemon", lambda _, kind: SimpleNamespace(call=lambda *_: infos[kind])
    )
    (finding,) = host_checks._daemon_errors("/run/swarmnet", ["manager", "worker"], {})
    assert (finding.subject, finding.message, finding.state) == ("worker", WHY, "problem")
