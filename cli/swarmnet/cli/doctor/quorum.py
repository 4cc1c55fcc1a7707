"""Whether the managers can agree, which of them are away and why, and the one thing that helps first.

Nothing here tells anybody to go on without a majority: a manager that hears nobody may be the one that is cut
off, while the others lead.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.doctor.findings import Finding, judge
from swarmnet.host.manual import page

PAGE: Final = "operating-managers.md"
_WHY: Final = {
    control.RAFT_ABSENCE_SILENT: "silent",
    control.RAFT_ABSENCE_STOPPED: "stopped",
    control.RAFT_ABSENCE_LOCKED: "locked",
    control.RAFT_ABSENCE_REFUSES: "refuses this manager",
    control.RAFT_ABSENCE_STRANGER: "another manager has its address",
}
_FIXES: Final = (
    (control.RAFT_ABSENCE_LOCKED, "On {}: `swarmnet swarm unlock`."),
    (control.RAFT_ABSENCE_STOPPED, "On {}: `systemctl start swarmnet-manager`."),
    (control.RAFT_ABSENCE_STRANGER, "Say where to find {}: `swarmnet swarm reconnect ADDRESS`."),
    (
        control.RAFT_ABSENCE_SILENT,
        "Switch on {}, or mend the network. Is there a new address? `swarmnet swarm reconnect ADDRESS`.",
    ),
    (control.RAFT_ABSENCE_UNSPECIFIED, "On {}: `swarmnet info`."),
)
"""What helps against each absence, the quickest first."""


def managers(raft: control.RaftStatus) -> Finding:
    """How the managers are, as the one that was asked sees them."""
    members = sorted(raft.members, key=_name)
    refusing = [each for each in members if each.absence == control.RAFT_ABSENCE_REFUSES]
    if refusing:
        return _taken_out(raft, _names(refusing))
    away = [each for each in members if not each.reachable]
    count = f"{len(raft.members) - len(away)} of {len(raft.members)} managers reachable"
    why = f"; away: {', '.join(map(_described, away))}" if away else ""
    if not raft.leader_id:
        wrong = f"{count}, and none leads: nothing can be changed{why}"
        return Finding("managers", wrong, "problem", _first_help(raft, away))
    leader = next((each for each in raft.members if each.node_id == raft.leader_id), None)
    leads = f"{count}, {_name(leader) if leader is not None else raft.leader_id} leads"
    fix = _first_help(raft, away)
    if any(each.absence == control.RAFT_ABSENCE_SILENT for each in away):
        fix += " One that is gone for good: `swarmnet node rm --force`."
    return judge("managers", leads, f"{leads}{why}" if away else "", fix, "warning")


def _taken_out(raft: control.RaftStatus, by: str) -> Finding:
    """Others go on without this manager. Nothing of its own may be erased before it is known what they
    have."""
    if raft.leader_id:
        message = (
            f"there are two swarms: {by} went on alone, and a majority of its former managers leads, too"
        )
        return Finding("managers", message, "problem", f'Keep one of them: {page(PAGE)}, "Two swarms".')
    message = f"this manager was taken out of the swarm: {by} goes on without it"
    fix = "If nothing is missing there: `swarmnet swarm leave --force` here, then join again."
    return Finding("managers", message, "problem", fix)


def _first_help(raft: control.RaftStatus, away: Sequence[control.RaftMemberStatus]) -> str:
    for absence, fix in _FIXES:
        if names := [_name(each) for each in away if each.absence == absence]:
            return fix.format(" and ".join(names)) + _if_lost(raft, away)
    return "Wait: they are electing one."


def _if_lost(raft: control.RaftStatus, away: Sequence[control.RaftMemberStatus]) -> str:
    """A hint for a lost majority, only where so many are silent that the others cannot make one."""
    silent = sum(each.absence == control.RAFT_ABSENCE_SILENT for each in away)
    if raft.leader_id or 2 * (len(raft.members) - silent) > len(raft.members):
        return ""
    return f' If they are lost for good: {page(PAGE)}, "A lost majority".'


def _names(members: Sequence[control.RaftMemberStatus]) -> str:
    return " and ".join(map(_name, members))


def _name(member: control.RaftMemberStatus) -> str:
    return member.hostname or member.node_id


def _described(member: control.RaftMemberStatus) -> str:
    why = _WHY.get(member.absence)
    where = f" at {member.address}" if member.absence == control.RAFT_ABSENCE_SILENT else ""
    return f"{_name(member)} ({why}{where})" if why else _name(member)


def doubles(raft: control.RaftStatus) -> Iterator[Finding]:
    """A finding only if two hosts are one manager."""
    if found := [each for each in raft.members if each.double]:
        message = ", ".join(f"{_name(each)} is also at {each.double}, and refused there" for each in found)
        fix = "`swarmnet info` on the host that is refused says what to do."
        yield Finding("managers' hosts", message, "warning", fix)


def disks(raft: control.RaftStatus) -> Iterator[Finding]:
    """A finding only if a disk is nearly full."""
    low = [
        f"{_name(peer)} has {mebibytes(peer.disk.free_bytes)} free, not {mebibytes(peer.disk.low_bytes)}"
        for peer in raft.members
        if peer.HasField("disk") and peer.disk.free_bytes < peer.disk.low_bytes
    ]
    if low:
        fix = "Make room on the disk of /var/lib/swarmnet there: without any, a manager takes no changes."
        yield Finding("managers' disks", f"nearly full: {', '.join(low)}", "warning", fix)


def mebibytes(count: int) -> str:
    return f"{count / (1 << 20):,.0f} MiB"
