"""`swarmnet raft`: status and transfer-leader."""

from typing import Any, Final

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.cli.commands.node_refs import manager_ref
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.formatting import print_line
from swarmnet.cli.output.printing import Listing, Row, echo, json_format_option, print_pairs
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.groups import CommandGroup

UNKNOWN: Final = "-"
MEMBERS: Final = Listing(
    {
        "ID": "ID",
        "Hostname": "HOSTNAME",
        "Address": "ADDRESS",
        "Status": "STATUS",
        "Match": "MATCH",
        "Lag": "LAG",
        "LastHeard": "LAST HEARD",
        "Self": "SELF",
    },
    shown=("ID", "Hostname", "Address", "Status", "Match", "Lag", "LastHeard"),
    marked="Self",
)


@click.group(cls=CommandGroup)
def raft() -> None:
    """Inspect Raft and transfer leadership."""


@raft.command()
@json_format_option
@click.pass_obj
def status(session: Session, format_: str) -> None:
    """Show the Raft status as seen by the current manager (*). Works without a leader.

    MATCH is the last log entry that the leader knows a manager to have. LAG is the number of entries that it
    lacks. A - means unknown.

    \b
    Example:
      swarmnet raft status --format '{{.Leader.Hostname}} {{.AppliedIndex}}'
    """
    request = control_pb2.GetRaftStatusRequest()
    found = session.manager.GetRaftStatus(request)
    shown = document(found)
    if format_:
        from swarmnet.cli.output.template import parse

        template = "{{json .}}" if format_ == "json" else format_
        print_line(parse(template).render(shown))
        return
    print_pairs(_summary(shown))
    echo()
    MEMBERS.print([_row(each) for each in shown["Managers"]])


@raft.command("transfer-leader")
@click.argument("node", default="", metavar="[NODE]", shell_complete=names.nodes)
@click.pass_obj
def transfer_leader(session: Session, node: str) -> None:
    """Transfer leadership to NODE, or to the most up-to-date manager.

    Use this before taking the leader's host down. swarmnet-manager does it automatically on SIGTERM.

    \b
    Example:
      swarmnet raft transfer-leader m2
    """
    request = control_pb2.TransferLeadershipRequest(ref=manager_ref(session, node))
    answer = session.manager.TransferLeadership(request)
    echo(f"Leader: {answer.leader_id}")


def document(status: control_pb2.RaftStatus) -> dict[str, Any]:
    """Return the Raft status for JSON and templates. Unknown indexes are None."""
    leader = next((each for each in status.members if each.node_id == status.leader_id), None)
    return {
        "Self": status.node_id,
        "Term": status.term,
        "Leader": {"ID": status.leader_id, "Hostname": leader.hostname if leader is not None else ""},
        "CommitIndex": status.commit_index,
        "AppliedIndex": status.applied_index,
        "LastIndex": status.last_index,
        "LastTerm": status.last_term,
        "Journal": {"Bytes": status.journal_bytes, "Entries": status.journal_entries},
        "Snapshot": {"Bytes": status.snapshot_bytes, "Index": status.snapshot_index},
        "Managers": [_member(each, status) for each in status.members],
    }


def _member(member: control_pb2.RaftMemberStatus, status: control_pb2.RaftStatus) -> dict[str, Any]:
    match = member.match_index if member.HasField("match_index") else None
    role = (
        "Leader" if member.node_id == status.leader_id else "Reachable" if member.reachable else "Unreachable"
    )
    match_indexes = [one.match_index for one in status.members if one.HasField("match_index")]
    return {
        "ID": member.node_id,
        "Hostname": member.hostname,
        "Address": member.address,
        "Self": member.node_id == status.node_id,
        "Status": role,
        "Match": match,
        "Lag": None if match is None else max(match_indexes) - match,
        "LastHeardSeconds": member.last_heard.ToMilliseconds() / 1000
        if member.HasField("last_heard")
        else None,
    }


def _row(member: dict[str, Any]) -> Row:
    contact_s = member["LastHeardSeconds"]
    return {
        **{name: UNKNOWN if value is None else str(value) for name, value in member.items()},
        "Self": str(member["Self"]).lower(),
        "LastHeard": UNKNOWN if contact_s is None else f"{contact_s:.1f} s ago",
    }


def _summary(shown: dict[str, Any]) -> list[tuple[str, object]]:
    managers, leader = shown["Managers"], shown["Leader"]
    up = sum(each["Status"] != "Unreachable" for each in managers)
    none = f"none: {up} of {len(managers)} managers are reachable, {len(managers) // 2 + 1} are needed"
    return [
        ("Term", shown["Term"]),
        ("Leader", f"{leader['Hostname']} ({leader['ID']})" if leader["ID"] else none),
        ("Applied index", shown["AppliedIndex"]),
        ("Commit index", shown["CommitIndex"]),
        ("Last entry", f"{shown['LastIndex']} of term {shown['LastTerm']}"),
        ("Journal", f"{shown['Journal']['Entries']} entries, {shown['Journal']['Bytes']} bytes"),
        ("Snapshot", _snapshot_text(shown["Snapshot"])),
    ]


def _snapshot_text(snapshot: dict[str, int]) -> str:
    if not snapshot["Index"]:
        return "none yet"
    return f"up to entry {snapshot['Index']}, {snapshot['Bytes']} bytes"
