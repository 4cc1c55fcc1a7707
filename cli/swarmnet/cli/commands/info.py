"""`swarmnet info`: the state of this host's daemon, in or outside a swarm. Used by health checks."""

from typing import Final

import click

from swarmnet.api.v1 import control_pb2, local_pb2, types_pb2
from swarmnet.cli.connection.daemons import Kind, find_daemon, running_daemons
from swarmnet.cli.connection.session import Session
from swarmnet.cli.doctor import quorum
from swarmnet.cli.output.formatting import print_line
from swarmnet.cli.output.printing import (
    collect_results,
    echo,
    exit_on_errors,
    json_format_option,
    print_pairs,
)
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.compat.version import format_version
from swarmnet.core.errors import SwarmnetError, Unavailable
from swarmnet.core.network.faults.conditions import describe
from swarmnet.core.text.lists import first_few

_ROLES: Final = {types_pb2.ROLE_MANAGER: "manager", types_pb2.ROLE_WORKER: "worker"}


@click.command(cls=DockerCommand)
@click.option("--manager", "kind", flag_value="manager", help="Show only the manager.")
@click.option("--worker", "kind", flag_value="worker", help="Show only the worker.")
@click.option("-q", "--quiet", is_flag=True, help="Print nothing; only set the exit status.")
@json_format_option
@click.pass_obj
def info(session: Session, *, kind: Kind | None, quiet: bool, format_: str) -> None:
    """Display the role, swarm and health of this host's daemons.

    The exit status is 1 if a daemon does not respond or reports an error. Not being in a swarm is not an
    error.

    --format offers the .Swarm fields of `docker info`, .Swarm.ClusterVersion and a worker's
    .Swarm.ConnectedManager. If both daemons run, it describes the manager, unless only the worker is in a
    swarm.

    \b
    Example:
      swarmnet info
      swarmnet info --format '{{.Swarm.LocalNodeState}}'
    """
    kinds = [kind] if kind else running_daemons(session.run_dir) or [find_daemon(session.run_dir).kind]
    answers, errors = collect_results(kinds, lambda each: (each, _fetch(session, each)))
    infos = [each for _, each in answers]
    if format_ and not errors:
        from swarmnet.cli.output.template import parse

        shown = next((each for each in infos if each.state not in ("inactive", "demoted")), infos[0])
        print_line(parse("{{json .}}" if format_ == "json" else format_).render(_document(shown)))
    elif not format_ and not quiet:
        for index, each in enumerate(infos):
            if index:
                echo()
            print_pairs([*_summary(each), *_manager_problems(session, each)])
    errors += (
        Unavailable(f"swarmnet-{name} reports: {each.error}", hint="See the daemon's log for details.")
        for name, each in answers
        if each.state == "error"
    )
    exit_on_errors(errors)


def _fetch(session: Session, kind: Kind) -> local_pb2.LocalInfo:
    return find_daemon(session.run_dir, kind).call(lambda local: local.GetInfo, local_pb2.GetInfoRequest())


def _document(info: local_pb2.LocalInfo) -> dict[str, object]:
    from swarmnet.core.docker.cluster import worker_info

    controls = info.role == types_pb2.ROLE_MANAGER and info.state == "active"
    swarm = worker_info(info) | {
        "ControlAvailable": controls,
        "ClusterVersion": format_version(info.cluster_version) if info.cluster_version else "",
        "ClusterVersionHeldBy": list(info.version_held_by),
        "ConnectedManager": info.manager_id,
    }
    return {"ServerVersion": info.version, "Swarm": swarm}


def _manager_problems(session: Session, info: local_pb2.LocalInfo) -> list[tuple[str, object]]:
    """Return extra lines with a problem and its fix if this host's manager is locked or has no leader."""
    if info.state == "locked":
        return [("Next", "`swarmnet swarm unlock`")]
    if info.role != types_pb2.ROLE_MANAGER or info.state != "active" or info.error:
        return []
    from swarmnet.cli.connection.endpoint import parse_endpoints
    from swarmnet.cli.connection.manager import Manager

    manager = Manager(parse_endpoints(session.local_manager))
    try:
        finding = quorum.managers(manager.GetRaftStatus(control_pb2.GetRaftStatusRequest()))
    except SwarmnetError as error:
        return [("Managers", error.message)]
    finally:
        manager.close()
    return [("Managers", finding.message), ("Next", finding.fix)] if finding.state == "problem" else []


def _summary(info: local_pb2.LocalInfo) -> list[tuple[str, object]]:
    pairs: list[tuple[str, object]] = [
        ("Version", info.version),
        ("Role", _ROLES.get(info.role, "unknown")),
        ("Swarm", info.state),
    ]
    if info.error:
        pairs.append(("Error", info.error))
    if info.node_id:
        pairs += [("NodeID", info.node_id), ("ClusterID", info.cluster_id)]
    if info.cluster_version:
        pairs.append(("Cluster version", format_version(info.cluster_version)))
    if info.version_held_by:
        pairs.append(("Held back by", first_few(info.version_held_by)))
    if info.role == types_pb2.ROLE_WORKER and info.node_id:
        pairs += [("Manager", info.manager_id or "none"), ("Running tasks", info.running_tasks)]
    if info.cluster_store:
        pairs += [("Cluster store", info.cluster_store), ("Running tasks", info.running_tasks)]
    pairs += (("Task down", f"{each.name} ({each.reason})") for each in info.down_tasks)
    pairs += (("Condition", describe(each, "this host").message) for each in info.conditions)
    if info.refused:
        pairs.append(("Refused", {name.lower(): info.refused[name] for name in sorted(info.refused)}))
    return pairs
