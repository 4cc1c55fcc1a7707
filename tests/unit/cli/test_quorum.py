"""What `status` says of managers that are away: why, and the one thing that helps; never to leave them."""

from __future__ import annotations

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
STRANGER = control.RAFT_ABSENCE_STRANGER
Absence = control.RaftAbsence.ValueType


def test_two_hosts_with_one_identity_are_told_apart() -> None:
    members = [
        control.RaftMemberStatus(hostname="m1", reachable=True),
        control.RaftMemberStatus(hostname="m2", reachable=True, double="192.0.2.9:2374"),
    ]
    (finding,) = quorum.doubles(control.RaftStatus(members=members))
    assert (finding.state, finding.message) == ("warning", "m2 is also at 192.0.2.9:2374, and refused there")
    assert not list(quorum.doubles(control.RaftStatus(members=members[:1])))


def raft(*away: Absence, leads: bool = False) -> control.RaftStatus:
    """As m1 sees it, with m2 and so on away. Members come in the order of their ids, not of their names."""
    members = [control.RaftMemberStatus(node_id="1", hostname="m1", reachable=True)]
    members += [
        control.RaftMemberStatus(hostname=f"m{n}", address=f"192.0.2.{n}:2377", absence=absence)
        for n, absence in enumerate(away, 2)
    ]
    return control.RaftStatus(leader_id="1" if leads else "", members=reversed(members))


@pytest.mark.parametrize(
    ("away", "said", "fix"),
    [
        ([LOCKED, LOCKED], "m2 (locked), m3 (locked)", "On m2 and m3: `swarmnet swarm unlock`."),
        ([SILENT, LOCKED], "m2 (silent at 192.0.2.2:2377)", "On m3: `swarmnet swarm unlock`."),
        ([STOPPED, SILENT], "m2 (stopped)", "On m2: `systemctl start swarmnet-manager`."),
        ([SILENT, SILENT], "m3 (silent at 192.0.2.3:2377)", "Switch on m2 and m3, or mend"),
        (
            [STRANGER, STRANGER],
            "m2 (another manager has its address)",
            "Say where to find m2 and m3: `swarmnet",
        ),
        ([0, 0], "away: m2, m3", "On m2 and m3: `swarmnet info`."),
    ],
)
def test_without_a_leader_the_quickest_help_is_named(away: list[Absence], said: str, fix: str) -> None:
    finding = quorum.managers(raft(*away))
    assert (finding.state, "none leads" in finding.message) == ("problem", True)
    assert said in finding.message
    assert finding.fix.startswith(fix)


@pytest.mark.parametrize("away", [[LOCKED, LOCKED], [STOPPED, SILENT], [SILENT], [SILENT, SILENT]])
def test_nobody_is_told_to_go_on_without_the_others(away: list[Absence]) -> None:
    """At most where that is explained, and only if too many are silent."""
    for leads in (True, False):
        finding = quorum.managers(raft(*away, leads=leads))
        assert "init" not in finding.fix
        assert "force-new-cluster" not in finding.fix
        assert ("A lost majority" in finding.fix) == (not leads and away in ([SILENT, SILENT], [SILENT]))


def test_a_manager_that_was_taken_out_is_told_so_and_erases_nothing_unseen() -> None:
    finding = quorum.managers(raft(REFUSES, SILENT))
    assert finding.message == "this manager was taken out of the swarm: m2 goes on without it"
    assert finding.fix.startswith("If nothing is missing there: `swarmnet swarm leave --force` here")
    both = quorum.managers(raft(REFUSES, 0, leads=True))
    assert (both.state, both.message.startswith("there are two swarms: m2 went on alone")) == (
        "problem",
        True,
    )
    assert "leave" not in both.fix


@pytest.mark.parametrize(
    ("status", "words"),
    [
        (raft(LOCKED), "m2 (locked)"),
        (raft(STOPPED), "m2 (stopped)"),
        (raft(SILENT), "m2 (silent at "),
        (raft(STRANGER), "m2 (another manager has its address)"),
        (raft(REFUSES), "this manager was taken out of the swarm"),
        (raft(REFUSES, 0, leads=True), "there are two swarms"),
    ],
)
def test_the_page_for_the_night_has_what_is_said_of_managers(status: control.RaftStatus, words: str) -> None:
    assert words in quorum.managers(status).message
    page = (Path(__file__).parents[3] / "docs" / quorum.PAGE).read_text()
    (row,) = (line for line in page.splitlines() if line.startswith(f"| `{words}"))
    assert all(cell.strip() for cell in row.strip("|").split("|")), "what to do, what to expect"


def test_disks_are_told_before_they_are_full() -> None:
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
        "managers' disks": "nearly full: m2 has 80 MiB free, not 1,024 MiB",
        "workers' disks": "w1: less than 1024 MiB are free on the disk of /srv",
    }
