"""`swarmnet members`: cluster membership as gossip and Raft see it."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

import click

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.node import role_word
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.printing import Listing, Row, list_options
from swarmnet.cli.parsing.filters import Filter, Matcher
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.text.timestamps import seconds

MEMBERS: Final = Listing(
    {
        "ID": "ID",
        "Node": "NODE",
        "Address": "ADDRESS",
        "Role": "ROLE",
        "Status": "STATUS",
        "SeenBy": "SEEN BY",
        "Clock": "CLOCK",
        "Version": "VERSION",
        "Error": "ERROR",
    },
    shown=("Node", "Address", "Role", "Status", "SeenBy", "Clock", "Version", "Error"),
)
FILTERS: Final[Mapping[str, Matcher[Row]]] = {
    "name": lambda row, text: text in row["Node"],
    "id": lambda row, text: row["ID"].startswith(text),
    "role": lambda row, text: row["Role"] == text,
    "status": lambda row, text: row["Status"] == text,
}


@click.command(cls=DockerCommand)
@list_options("name, id, role, status")
@click.pass_obj
def members(session: Session, format_: str, quiet: bool, filters: tuple[str, ...], no_trunc: bool) -> None:
    """List workers with their gossip status, and managers with their Raft status.

    SEEN BY is the number of workers that consider the worker alive. CLOCK is its clock's offset from the
    leader's.

    \b
    Example:
      swarmnet members --filter status=suspect
    """
    del no_trunc
    matches = Filter(filters, FILTERS)
    nodes = session.manager.ListNodes(control.ListNodesRequest()).nodes
    health = session.manager.GetHealth(control.GetHealthRequest())
    rows = sorted(member_rows(nodes, health), key=lambda row: (row["Role"], row["Node"]))
    MEMBERS.print(list(filter(matches, rows)), format_=format_, quiet=quiet)


def member_rows(nodes: Iterable[control.NodeView], health: control.GetHealthResponse) -> list[Row]:
    """Return a table row for each node. A worker's status is the one that most workers report for it."""
    reported: dict[str, Counter[str]] = defaultdict(Counter)
    versions: dict[str, str] = {}
    answered = {each.node_id: each for each in health.nodes}
    responding = sum(not each.error for each in health.nodes)
    for each in health.nodes:
        for seen in each.members:
            reported[seen.node_id][seen.state] += 1
            versions[seen.node_id] = seen.version or versions.get(seen.node_id, "")
    rows: list[Row] = []
    for view in nodes:
        node, answer = view.node, answered.get(view.node.meta.id)
        row = {"ID": node.meta.id, "Node": node.hostname, "Address": node.address, "Role": role_word(node)}
        if answer is None or node.role == types.ROLE_MANAGER:
            unknown = dict.fromkeys(("SeenBy", "Clock", "Version", "Error"), "")
            rows.append({**row, "Status": view.manager_status.lower(), **unknown})
            continue
        states = reported[node.meta.id]
        rows.append(
            {
                **row,
                "Status": states.most_common(1)[0][0] if states else "unknown",
                "SeenBy": f"{states['alive']}/{responding}",
                "Clock": "" if answer.error else f"{seconds(answer.clock_ahead):+.1f} s",
                "Version": answer.version or versions.get(node.meta.id, ""),
                "Error": answer.error,
            }
        )
    return rows
