"""Findings for a host that is also in Docker's swarm, for `doctor`, `swarm init` and `swarm join`."""

from collections.abc import Mapping
from contextlib import suppress

from swarmnet.api.v1 import local_pb2
from swarmnet.cli.connection.daemons import Kind, find_daemon, running_daemons
from swarmnet.cli.doctor.findings import Finding
from swarmnet.cli.output.printing import echo
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.limits import PLAIN_VXLAN_PORT
from swarmnet.core.network.faults.beside_docker import Conflict, DockerSwarm
from swarmnet.core.text import hostport
from swarmnet.host.system import docker_swarm

_SUBJECT = "Docker swarm"


def findings(docker: DockerSwarm, infos: Mapping[Kind, local_pb2.LocalInfo]) -> list[Finding]:
    """Return the conflicts of this host's daemons, and the options for those that have yet to join."""
    found = [
        Finding(_SUBJECT, each.message, "warning" if each.is_certain else "ok", each.fix)
        for each in _conflicts(docker, infos)
    ]
    if not infos or any(each.state != "active" for each in infos.values()):
        found.append(Finding(_SUBJECT, "this host is in Docker's swarm", fix=docker.options))
    return found or [Finding(_SUBJECT, "this host is in Docker's swarm too, on other ports")]


def warn_of_conflicts(run_dir: str, new_vxlan_port: int | None = None) -> None:
    """Warn after `swarm join`, or after a `swarm init` with this --data-path-port."""
    if (docker := docker_swarm.find()) is None:
        return
    infos = {}
    for kind in running_daemons(run_dir):
        with suppress(SwarmnetError):  # the command itself has succeeded
            daemon = find_daemon(run_dir, kind)
            infos[kind] = daemon.call(lambda local: local.GetInfo, local_pb2.GetInfoRequest())
    for each in _conflicts(docker, infos, new_vxlan_port):
        echo(f"Warning: {each.message}.\n{each.fix}", err=True)


def _conflicts(
    docker: DockerSwarm, infos: Mapping[Kind, local_pb2.LocalInfo], vxlan_port: int | None = None
) -> list[Conflict]:
    active = {kind: info for kind, info in infos.items() if info.state == "active"}
    if vxlan_port is None and "worker" in active:
        vxlan_port = active["worker"].data_path_port
    address = active["manager"].local_address if "manager" in active else ""
    return docker.conflicts(
        manager_port=hostport.split(address, 0)[1] if address else None,
        vxlan_port=PLAIN_VXLAN_PORT if vxlan_port == 0 else vxlan_port,
    )
