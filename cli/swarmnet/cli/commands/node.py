"""`swarmnet node`: ls, ps, inspect, update, promote, demote, rm."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.durations import rfc3339
from swarmnet.cli.output.output import (
    Listing,
    Row,
    act_on_each,
    check_pretty,
    fail_with,
    gather,
    inspect_each,
    labels_text,
    list_options,
    ordered,
    print_pairs,
    say,
)
from swarmnet.cli.parsing import names
from swarmnet.cli.parsing.arguments import parse_pairs
from swarmnet.cli.parsing.filters import Filter, Matcher, has_label
from swarmnet.cli.parsing.groups import Noun
from swarmnet.core.errors import NotFound

NODES: Final = Listing(
    {
        "ID": "ID",
        "Hostname": "HOSTNAME",
        "Status": "STATUS",
        "Availability": "AVAILABILITY",
        "ManagerStatus": "MANAGER STATUS",
        "Self": "SELF",
        "Role": "ROLE",
        "Address": "ADDRESS",
        "DataPathAddress": "DATA PATH ADDRESS",
        "ESP": "ESP",
        "Fenced": "FENCED",
        "Lock": "LOCK",
        "Labels": "LABELS",
        "SameHostAs": "SAME HOST AS",
        "NameTaken": "NAME TAKEN",
    },
    shown=("ID", "Hostname", "Status", "Availability", "ManagerStatus"),
    marked="Self",
)
FILTERS: Final[Mapping[str, Matcher[control_pb2.NodeView]]] = {
    "name": lambda view, text: text in view.node.hostname,
    "id": lambda view, text: view.node.meta.id.startswith(text),
    "label": lambda view, text: has_label(view.node.labels, text),
    "role": lambda view, text: role_word(view.node) == text,
}
_ROLES: Final = {"worker": types.ROLE_WORKER, "manager": types.ROLE_MANAGER}
_AVAILABILITIES: Final = {
    "active": types.AVAILABILITY_ACTIVE,
    "pause": types.AVAILABILITY_PAUSE,
    "drain": types.AVAILABILITY_DRAIN,
}
_RARE: Final = ("SameHostAs", "NameTaken")
"""Columns that a terminal shows when they say something; programs get the same ones always."""
_TAKEN: Final = (
    "another worker had its name first: tasks constrained to that are not placed here until "
    "`swarmnet node update --accept-name NODE`"
)


def role_word(node: types.Node) -> str:
    return _role_name(node.role)


def _wanted_role_word(node: types.Node) -> str:
    """The role as docker has it in the spec: the one that the operator wants, which the node may not have
    yet."""
    return _role_name(node.desired_role or node.role)


def _role_name(role: types.Role.ValueType) -> str:
    return types.Role.Name(role).removeprefix("ROLE_").lower()


def _availability_word(node: types.Node) -> str:
    return types.Availability.Name(node.availability).removeprefix("AVAILABILITY_").lower()


def _state_word(node: types.Node) -> str:
    return types.NodeState.Name(node.state).removeprefix("NODE_STATE_").lower()


@click.group(cls=Noun)
def node() -> None:
    """Manage the swarm's nodes."""


def _list(session: Session) -> list[control_pb2.NodeView]:
    request = control_pb2.ListNodesRequest()
    return list(session.manager.ListNodes(request).nodes)


def _find(session: Session, ref: str) -> control_pb2.NodeView:
    if ref == "self":
        own_view = next((view for view in _list(session) if view.self), None)
        if own_view is None:
            raise NotFound("the manager asked does not know itself", hint="Name the node: swarmnet node ls.")
        return own_view
    request = control_pb2.GetRequest(ref=ref)
    return session.manager.GetNode(request)


@node.command()
@list_options("name, id, label, role")
@click.pass_obj
def ls(session: Session, format_: str, quiet: bool, filters: tuple[str, ...], no_trunc: bool) -> None:
    """List the nodes; * marks the manager that was asked.

    A worker on a manager's host counts as a manager for constraints: SAME HOST AS shows the two.

    \b
    Example:
      swarmnet node ls --filter role=worker --format '{{.Hostname}} {{.Status}}'
    """
    del no_trunc  # ids of nodes are whole anyway, as docker has it
    nodes = _list(session)
    views = sorted(filter(Filter(filters, FILTERS), nodes), key=lambda view: view.node.hostname)
    beside = _on_one_host([view.node for view in nodes])
    rows = [_row(view, beside.get(view.node.meta.id, "")) for view in views]
    rare = [column for column in _RARE if sys.stdout.isatty() and any(row[column] for row in rows)]
    shown = (*NODES.shown, *rare)
    NODES._replace(shown=shown).print(rows, format_=format_, quiet=quiet)


@node.command()
@click.argument("nodes", nargs=-1, metavar="[NODE...]", shell_complete=names.nodes)
@list_options("name, id, node, desired-state")
@click.pass_obj
def ps(session: Session, *, nodes: tuple[str, ...], format_: str, quiet: bool, filters: tuple[str, ...],
       no_trunc: bool) -> None:  # fmt: skip
    """List the tasks of nodes; without a name those of `self`, the manager that was asked.

    \b
    Example:
      swarmnet node ps w1
    """
    from swarmnet.cli.commands.service.show import print_tasks, rows_of
    from swarmnet.cli.commands.service.view import TASK_FILTERS

    matches = Filter(filters, TASK_FILTERS)
    ids, errors = gather(nodes or ("self",), lambda ref: _find(session, ref).node.meta.id)
    if ids:
        request = control_pb2.ListTasksRequest(nodes=ids)
        rows = filter(matches, rows_of(session, [session.manager.ListTasks(request)]))
        print_tasks(rows, format_, quiet=quiet, no_trunc=no_trunc)
    fail_with(errors)


@node.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...", shell_complete=names.nodes)
@click.option("--pretty", is_flag=True, help="Print it for people.")
@click.option("-f", "--format", "format_", default="", metavar="FORMAT", help="json or a template.")
@click.pass_obj
def inspect(session: Session, nodes: tuple[str, ...], pretty: bool, format_: str) -> None:
    """Show nodes in full, as JSON. `self` is the manager that was asked.

    \b
    Example:
      swarmnet node inspect self --pretty
    """
    if not check_pretty(pretty, format_):
        inspect_each(nodes, lambda ref: document(_find(session, ref)), format_)
        return
    found, errors = gather(nodes, lambda ref: _find(session, ref))
    for view in found:
        print_pairs(_summary(view))
        say()
    fail_with(errors)


@node.command()
@click.argument("node_ref", metavar="NODE", shell_complete=names.nodes)
@click.option("--role", type=click.Choice(list(_ROLES)), help="Promote or demote it.")
@click.option(
    "--availability", type=click.Choice(list(_AVAILABILITIES)), help="pause: no new tasks; drain: none."
)
@click.option("-f", "--force", is_flag=True, help="With drain: do not wait for the node.")
@click.option("--accept-name", is_flag=True, help="Let it have a name that another worker had first.")
@click.option("--accept-certificate", is_flag=True, help="List the next certificate that it shows.")
@click.option("--label-add", "labels", multiple=True, metavar="KEY[=VALUE]", help="Set a label.")
@click.option("--label-rm", "remove_labels", multiple=True, metavar="KEY", help="Remove a label.")
@click.pass_obj
def update(
    session: Session,
    *,
    node_ref: str,
    role: str | None,
    availability: str | None,
    force: bool,
    accept_name: bool,
    accept_certificate: bool,
    labels: tuple[str, ...],
    remove_labels: tuple[str, ...],
) -> None:
    """Change a node's role, availability and labels.

    A drained node's tasks are stopped and move to others; the keys of their networks go with the last one.
    With --force nobody waits for the node: its tasks are given up at once, and these networks get new keys.

    A worker that took the name of another one gets no task that is constrained to that name before
    --accept-name says that it may.

    --accept-certificate is for a node that is refused since its disk or the managers' was restored from a
    snapshot. Do not use it if somebody may have a copy of the node's key: remove the node instead.

    \b
    Example:
      swarmnet node update --availability drain w1
    """
    request = control_pb2.UpdateNodeRequest(
        ref=node_ref,
        availability=_AVAILABILITIES[availability] if availability else None,
        labels=parse_pairs(labels, "--label-add"),
        remove_labels=remove_labels,
        role=_ROLES[role] if role else None,
        force=force,
        accept_name=accept_name,
        accept_certificate=accept_certificate,
    )
    session.manager.UpdateNode(request)
    say(node_ref)


@node.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...", shell_complete=names.nodes)
@click.pass_obj
def promote(session: Session, nodes: tuple[str, ...]) -> None:
    """Make managers of workers on whose hosts swarmnet-manager runs too, outside of any swarm.

    The node's tasks move to other workers first; `swarmnet node ls` shows when it is a manager.

    \b
    Example:
      swarmnet node promote w1
    """
    act_on_each(nodes, lambda ref: _change_role(session, ref, "manager"))


@node.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...", shell_complete=names.nodes)
@click.pass_obj
def demote(session: Session, nodes: tuple[str, ...]) -> None:
    """Make workers of managers; refused where too few managers would be left to agree.

    The swarmnet-worker on the node's host takes over; without one the node is shown as down.

    \b
    Example:
      swarmnet node demote m2
    """
    act_on_each(nodes, lambda ref: _change_role(session, ref, "worker"))


def _change_role(session: Session, ref: str, role: str) -> str:
    """Says in docker's words what was done. The request has the node's id: what a name means could change in
    between."""
    node = _find(session, ref).node
    if _wanted_role_word(node) == role:
        return f"Node {node.meta.id} is already a {role}."
    request = control_pb2.UpdateNodeRequest(ref=node.meta.id, role=_ROLES[role])
    session.manager.UpdateNode(request)
    if role == "manager":
        return f"Node {ref} promoted to a manager in the swarm."
    return f"Manager {ref} demoted in the swarm."


@node.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...", shell_complete=names.nodes)
@click.option("-f", "--force", is_flag=True, help="Remove even one that is up.")
@click.pass_obj
def rm(session: Session, nodes: tuple[str, ...], force: bool) -> None:
    """Remove nodes that are down; the keys they held are replaced at once.

    \b
    Example:
      swarmnet node rm w3
    """

    def remove(ref: str) -> str:
        request = control_pb2.RemoveNodeRequest(ref=ref, force=force)
        session.manager.RemoveNode(request)
        return ref

    act_on_each(nodes, remove)


def _on_one_host(nodes: Sequence[types.Node]) -> Mapping[str, str]:
    """The hostname of the other node on the same host, by id: of a worker's manager, and of a manager's
    worker."""
    by_id = {each.meta.id: each for each in nodes}
    pairs = [(each, by_id[each.host_manager_id]) for each in nodes if each.host_manager_id in by_id]
    return {one.meta.id: other.hostname for pair in pairs for one, other in (pair, pair[::-1])}


def _row(view: control_pb2.NodeView, same_host_as: str = "") -> Row:
    node = view.node
    return {
        "ID": node.meta.id,
        "Hostname": node.hostname,
        "Status": _status(node),
        "Availability": _availability_word(node).capitalize(),
        "ManagerStatus": view.manager_status,
        "Self": str(view.self).lower(),
        "Role": role_word(node),
        "Address": node.address,
        "DataPathAddress": node.data_path_address,
        "ESP": str(node.capabilities.esp).lower(),
        "Fenced": str(node.fenced).lower(),
        "Lock": view.lock,
        "Labels": labels_text(node.labels),
        "SameHostAs": same_host_as,
        "NameTaken": "yes" if node.name_taken else "",
    }


def document(view: control_pb2.NodeView) -> Mapping[str, Any]:
    """A node as inspect shows it: docker's shape, and what only swarmnet knows."""
    node, capabilities = view.node, view.node.capabilities
    shown: dict[str, Any] = {
        "ID": node.meta.id,
        "Version": {"Index": node.meta.version},
        "CreatedAt": rfc3339(node.meta.created_at),
        "UpdatedAt": rfc3339(node.meta.updated_at),
        "Spec": {
            "Labels": ordered(node.labels),
            "Role": _wanted_role_word(node),
            "Availability": _availability_word(node),
        },
        "Description": {
            "Hostname": node.hostname,
            "Kernel": capabilities.kernel,
            "Executors": list(capabilities.executors),
            "Images": list(capabilities.images),
            "GenericResources": {
                resource.kind: list(resource.names) or resource.count
                for resource in capabilities.generic_resources
            },
            "EngineLabels": ordered(capabilities.engine_labels),
            "ESP": capabilities.esp,
            "ESPReason": capabilities.esp_reason,
            "Index": node.index,
            "HostManagerID": node.host_manager_id,
            "Manager": capabilities.manager,
            "ManagerReason": capabilities.manager_reason,
            "TLSInfo": {
                "IssuerDigest": node.certificate_root,
                "TrustedRoots": list(node.trusted_roots),
                "ExpiresAt": rfc3339(node.certificate_expires_at),
            },
        },
        "Status": {
            "State": _state_word(node),
            "Message": remark(node),
            "Addr": node.address,
            "DataPathAddr": node.data_path_address,
            "Fenced": node.fenced,
        },
    }
    if view.manager_status:
        shown["ManagerStatus"] = {
            "Leader": view.manager_status == "Leader",
            "Reachability": "unreachable" if view.manager_status == "Unreachable" else "reachable",
            "Addr": node.address,
            "BootstrapAddr": node.bootstrap_address,
            "Lock": view.lock,
        }
    return shown


def remark(node: types.Node) -> str:
    """What is to be said of the node, with what to do about it; empty if all is well."""
    return node.message or node.capabilities.unreachable or (_TAKEN if node.name_taken else "")


def _status(node: types.Node) -> str:
    """The node's status. A node that is up may have tasks that nobody reaches: `node inspect` says why."""
    if node.state == types.NODE_STATE_READY and node.capabilities.unreachable:
        return "Ready (unreachable)"
    return _state_word(node).capitalize()


def _role_summary(node: types.Node) -> str:
    now, wanted = role_word(node).capitalize(), _wanted_role_word(node)
    return now if wanted == role_word(node) else f"{now} (becoming a {wanted})"


def _summary(view: control_pb2.NodeView) -> list[tuple[str, object]]:
    node, capabilities = view.node, view.node.capabilities
    status = {
        "State": _state_word(node).capitalize(),
        "Message": remark(node),
        "Availability": _availability_word(node).capitalize(),
        "Address": node.address,
    }
    lines: list[tuple[str, object]] = [
        ("ID", node.meta.id),
        ("Hostname", node.hostname),
        ("Role", _role_summary(node)),
        ("Joined at", rfc3339(node.meta.created_at)),
        ("Labels", ordered(node.labels)),
        ("Status", status),
    ]
    if view.manager_status:
        return [*lines, ("Manager Status", view.manager_status)]
    if node.host_manager_id:
        lines.append(("Manager on its host", node.host_manager_id))
    esp = "yes" if capabilities.esp else f"no: {capabilities.esp_reason}"
    return [
        *lines,
        ("Data path address", node.data_path_address),
        ("ESP", esp),
        ("Kernel", capabilities.kernel),
    ]
