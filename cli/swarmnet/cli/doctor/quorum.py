"""Findings about the managers' quorum: which are unreachable, why, and the first fix to try.

No fix here suggests forcing a new cluster. A manager that reaches no peers may itself be partitioned, while
the others still have a leader.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.doctor.findings import Finding, make_finding
from swarmnet.host.daemon.manual import page

PAGE: Final = "recovery.md"
_CAUSES: Final = {
    control.RAFT_ABSENCE_SILENT: "no response",
    control.RAFT_ABSENCE_STOPPED: "stopped",
    control.RAFT_ABSENCE_LOCKED: "locked",
    control.RAFT_ABSENCE_REFUSES: "refuses this manager",
    control.RAFT_ABSENCE_STRANGER: "another manager has its address",
}
_DISK_FAULTS: Final = {control.DISK_FAULT_STALLED: "stalled", control.DISK_FAULT_READ_ONLY: "read-only"}
_FREE_SPACE: Final = (
    "Free up space for /var/lib/swarmnet on that host. A manager with a full disk refuses changes."
)
_STILL_WORKS: Final = (
    " You can still remove or scale down services, drain nodes, and use `exec`, `volume rm` and "
    "`image prune`."
)
_FIXES: Final = (
    (control.RAFT_ABSENCE_LOCKED, "On {}: `swarmnet swarm unlock`."),
    (control.RAFT_ABSENCE_STOPPED, "On {}: `systemctl start swarmnet-manager`."),
    (control.RAFT_ABSENCE_STRANGER, "Give the new address of {} with `swarmnet swarm reconnect ADDRESS`."),
    (
        control.RAFT_ABSENCE_SILENT,
        "Start {} or repair the network. If the address changed, run `swarmnet swarm reconnect ADDRESS`.",
    ),
    (control.RAFT_ABSENCE_UNSPECIFIED, "On {}: `swarmnet info`."),
)
"""The fix for each cause of unreachability, quickest first."""


def managers(raft: control.RaftStatus) -> Finding:
    """Return the finding about the managers' quorum, from one manager's Raft status."""
    members = sorted(raft.members, key=_name)
    refusing = [each for each in members if each.absence == control.RAFT_ABSENCE_REFUSES]
    if refusing:
        return _removed(raft, _names(refusing))
    if own := [each for each in members if each.node_id == raft.node_id and each.disk_fault in _DISK_FAULTS]:
        wrong = f"this manager, {_described(own[0])}, accepts no commands; tasks keep running"
        elsewhere = " Run `swarmnet status` on another manager." if len(members) > 1 else ""
        return Finding("managers", wrong, "problem", _first_fix(raft, own) + elsewhere)
    unreachable = [each for each in members if not each.reachable or each.disk_fault in _DISK_FAULTS]
    count = f"{len(raft.members) - len(unreachable)} of {len(raft.members)} managers reachable"
    why = f"; unreachable: {', '.join(map(_described, unreachable))}" if unreachable else ""
    if not raft.leader_id:
        wrong = f"{count}, and there is no leader, so no changes are possible{why}"
        return Finding("managers", wrong, "problem", _first_fix(raft, unreachable))
    leader = next((each for each in raft.members if each.node_id == raft.leader_id), None)
    leads = f"{count}, {_name(leader) if leader is not None else raft.leader_id} is the leader"
    fix = _first_fix(raft, unreachable)
    if any(each.absence == control.RAFT_ABSENCE_SILENT for each in unreachable):
        fix += " If a manager is permanently lost, remove it with `swarmnet node rm --force`."
    return make_finding("managers", leads, f"{leads}{why}" if unreachable else "", fix, "warning")


def _removed(raft: control.RaftStatus, by: str) -> Finding:
    """Return the finding for a manager that others have removed from the swarm.

    The fix must not erase this manager's state before the operator has compared it with theirs.
    """
    if raft.leader_id:
        message = (
            f"there are two swarms: {by} forced a new cluster, and a majority of its former managers also "
            "has a leader"
        )
        return Finding("managers", message, "problem", f'Keep only one; see {page(PAGE)}, "Split brain".')
    message = f"this manager was removed from the swarm: {by} continues without it"
    fix = "If that swarm lacks no changes, run `swarmnet swarm leave --force` here and join again."
    return Finding("managers", message, "problem", fix)


def _first_fix(raft: control.RaftStatus, unreachable: Sequence[control.RaftMemberStatus]) -> str:
    if faulty := [each for each in unreachable if each.disk_fault in _DISK_FAULTS]:
        return f"On {_names(faulty)}: repair the disk of /var/lib/swarmnet; `dmesg` may show the cause."
    for absence, fix in _FIXES:
        if names := [_name(each) for each in unreachable if each.absence == absence]:
            return fix.format(" and ".join(names)) + _recovery_hint(raft, unreachable)
    return "Wait for the leader election to finish."


def _recovery_hint(raft: control.RaftStatus, unreachable: Sequence[control.RaftMemberStatus]) -> str:
    """Return a pointer to the recovery procedure if too many managers are unresponsive for a quorum."""
    silent = sum(each.absence == control.RAFT_ABSENCE_SILENT for each in unreachable)
    if raft.leader_id or 2 * (len(raft.members) - silent) > len(raft.members):
        return ""
    return f' If they are permanently lost, see {page(PAGE)}, "Lost quorum".'


def _names(members: Sequence[control.RaftMemberStatus]) -> str:
    return " and ".join(map(_name, members))


def _name(member: control.RaftMemberStatus) -> str:
    return member.hostname or member.node_id


def _described(member: control.RaftMemberStatus) -> str:
    if fault := _DISK_FAULTS.get(member.disk_fault):
        return f"{_name(member)} (its disk is {fault})"
    why = _CAUSES.get(member.absence)
    where = f" at {member.address}" if member.absence == control.RAFT_ABSENCE_SILENT else ""
    return f"{_name(member)} ({why}{where})" if why else _name(member)


def duplicate_managers(raft: control.RaftStatus) -> Iterator[Finding]:
    """Yield a finding if two hosts use the same manager identity."""
    if found := [each for each in raft.members if each.double]:
        message = ", ".join(
            f"{_name(each)} has a duplicate at {each.double}, which is refused" for each in found
        )
        fix = "Run `swarmnet info` on the refused host for instructions."
        yield Finding("managers' hosts", message, "warning", fix)


def disks(raft: control.RaftStatus) -> Iterator[Finding]:
    """Yield findings for the managers' disks that are full or nearly full."""
    fix = _FREE_SPACE + (_STILL_WORKS if len(raft.members) == 1 else "")
    if full := [each for each in raft.members if each.disk_fault == control.DISK_FAULT_FULL]:
        yield Finding("managers' disks", f"full: {_names(full)} cannot store changes", "problem", fix)
    low = [
        f"{_name(peer)} has {mebibytes(peer.disk.free_bytes)} free, below {mebibytes(peer.disk.low_bytes)}"
        for peer in raft.members
        if peer not in full and peer.HasField("disk") and peer.disk.free_bytes < peer.disk.low_bytes
    ]
    if low:
        yield Finding("managers' disks", f"nearly full: {', '.join(low)}", "warning", fix)


def mebibytes(count: int) -> str:
    return f"{count / (1 << 20):,.0f} MiB"
