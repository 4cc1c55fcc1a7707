"""Tests of the findings about unreachable managers."""

from pathlib import Path

import pytest

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.doctor import quorum, swarm_health

SILENT = control.RAFT_ABSENCE_SILENT
STOPPED = control.RAFT_ABSENCE_STOPPED
LOCKED = control.RAFT_ABSENCE_LOCKED
REFUSES = control.RAFT_ABSENCE_REFUSES
OTHER_MANAGER = control.RAFT_ABSENCE_STRANGER
Absence = control.RaftAbsence.ValueType


def test_duplicate_manager_identity_is_reported() -> None:
    members = [
        control.RaftMemberStatus(hostname="m1", reachable=True),
        control.RaftMemberStatus(hostname="m2", reachable=True, double="192.0.2.9:2374"),
    ]
    (finding,) = quorum.duplicate_managers(control.RaftStatus(members=members))
    assert (finding.state, finding.message) == (
        "warning",
        "m2 has a duplicate at 192.0.2.9:2374, which is refused",
    )
    assert not list(quorum.duplicate_managers(control.RaftStatus(members=members[:1])))


def raft(*away: Absence, leads: bool = False) -> control.RaftStatus:
    """Return m1's Raft status with m2, m3, ... unreachable. Members are deliberately not sorted by name."""
    members = [control.RaftMemberStatus(node_id="1", hostname="m1", reachable=True)]
    members += [
        control.RaftMemberStatus(hostname=f"m{n}", address=f"192.0.2.{n}:2377", absence=absence)
        for n, absence in enumerate(away, 2)
    ]
    return control.RaftStatus(leader_id="1" if leads else "", members=reversed(members))


@pytest.mark.parametrize(
    ("away", "expected", "fix"),
    [
        ([LOCKED, LOCKED], "m2 (locked), m3 (locked)", "On m2 and m3: `swarmnet swarm unlock`."),
        ([SILENT, LOCKED], "m2 (no response at 192.0.2.2:2377)", "On m3: `swarmnet swarm unlock`."),
        ([STOPPED, SILENT], "m2 (stopped)", "On m2: `systemctl start swarmnet-manager`."),
        ([SILENT, SILENT], "m3 (no response at 192.0.2.3:2377)", "Start m2 and m3 or repair"),
        (
            [OTHER_MANAGER, OTHER_MANAGER],
            "m2 (another manager has its address)",
            "Give the new address of m2 and m3 with `swarmnet",
        ),
        ([0, 0], "unreachable: m2, m3", "On m2 and m3: `swarmnet info`."),
    ],
)
def test_quickest_fix_is_suggested_without_a_leader(away: list[Absence], expected: str, fix: str) -> None:
    finding = quorum.managers(raft(*away))
    assert (finding.state, "there is no leader" in finding.message) == ("problem", True)
    assert expected in finding.message
    assert finding.fix.startswith(fix)


@pytest.mark.parametrize("away", [[LOCKED, LOCKED], [STOPPED, SILENT], [SILENT], [SILENT, SILENT]])
def test_fix_never_suggests_forcing_a_new_cluster(away: list[Absence]) -> None:
    """The fix only links to the recovery procedure, and only if too many managers do not respond."""
    for leads in (True, False):
        finding = quorum.managers(raft(*away, leads=leads))
        assert "init" not in finding.fix
        assert "force-new-cluster" not in finding.fix
        assert ("Lost quorum" in finding.fix) == (not leads and away in ([SILENT, SILENT], [SILENT]))


def test_removed_manager_is_reported_with_a_cautious_fix() -> None:
    finding = quorum.managers(raft(REFUSES, SILENT))
    assert finding.message == "this manager was removed from the swarm: m2 continues without it"
    assert finding.fix.startswith("If that swarm lacks no changes, run `swarmnet swarm leave --force` here")
    both = quorum.managers(raft(REFUSES, 0, leads=True))
    assert (both.state, both.message.startswith("there are two swarms: m2 forced a new cluster")) == (
        "problem",
        True,
    )
    assert "leave" not in both.fix


@pytest.mark.parametrize(
    ("status", "words"),
    [
        (raft(LOCKED), "m2 (locked)"),
        (raft(STOPPED), "m2 (stopped)"),
        (raft(SILENT), "m2 (no response at "),
        (raft(OTHER_MANAGER), "m2 (another manager has its address)"),
        (raft(REFUSES), "this manager was removed from the swarm"),
        (raft(REFUSES, 0, leads=True), "there are two swarms"),
    ],
)
def test_runbook_has_a_row_for_each_manager_finding(status: control.RaftStatus, words: str) -> None:
    assert words in quorum.managers(status).message
    page = (Path(__file__).parents[4] / "docs" / quorum.PAGE).read_text()
    (row,) = (line for line in page.splitlines() if line.startswith(f"| `{words}"))
    assert all(cell.strip() for cell in row.strip("|").split("|")), "what to do, what to expect"


def test_nearly_full_disks_are_reported() -> None:
    status = raft(0, leads=True)
    for member, free in zip(status.members, (80 << 20, 2 << 30), strict=True):
        member.reachable = True
        member.disk.CopyFrom(health.DiskRoom(free_bytes=free, low_bytes=1 << 30))
    worker = types.Node(hostname="w1", role=types.ROLE_WORKER, state=types.NODE_STATE_READY)
    worker.capabilities.disk_low = "less than 1024 MiB are free on the disk of /srv"
    swarm = swarm_health.Swarm(status, nodes=[control.NodeView(node=worker)])
    messages = {
        each.subject: each.message for each in swarm_health.findings(swarm, 0) if "disks" in each.subject
    }
    assert messages == {
        "managers' disks": "nearly full: m2 has 80 MiB free, below 1,024 MiB",
        "workers' disks": "w1: less than 1024 MiB are free on the disk of /srv",
    }
