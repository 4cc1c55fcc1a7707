"""Promotion and demotion (docs/cluster.md)."""

from tests.explore.driver import evictions, volumes, waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.swarm import Swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.lab.daemons import Daemon


def promote(swarm: Swarm, host: str) -> dict[str, int]:
    swarm.lab.start(host, daemon="manager")
    waits.until_none(
        swarm,
        "roles_change",
        lambda: [] if _view(swarm, host).node.capabilities.manager else [f"{host} reports no idle manager"],
    )
    return evictions.vacate(swarm, host, lambda: _change(swarm, host, "promote", idle="worker"))


def demote(swarm: Swarm, host: str) -> None:
    _change(swarm, host, "demote", idle="manager")
    swarm.lab.stop(host, daemon="manager")
    Daemon.on(swarm.lab, host, "manager").last_start.unlink()  # or the host's next boot would start it


def _change(swarm: Swarm, host: str, verb: str, *, idle: str) -> None:
    """Change the role, and wait until the host's other daemon has taken over the same node."""
    id_ = _view(swarm, host).node.meta.id
    volumes.vacate(swarm, host, "node", verb, host)  # a manager has no tasks to name

    def unfinished() -> list[str]:
        view = _view(swarm, host)
        wanted = ("Leader", "Reachable") if idle == "worker" else ("",)
        if view.manager_status not in wanted or view.node.state != types.NODE_STATE_READY:
            return [f"after `node {verb} {host}`: {swarm.command('node', 'ls')}"]
        info = swarm.attempt("info", f"--{idle}", on=host).out
        return [] if "inactive" in info and not view.node.demoted else [f"the {idle} of {host}: {info}"]

    waits.until_none(swarm, "roles_change", unfinished)
    require_none("roles_change", [f"{host} has a new ID"] * (_view(swarm, host).node.meta.id != id_))


def _view(swarm: Swarm, host: str) -> control.NodeView:
    (view,) = (e for e in swarm.api.ListNodes(control.ListNodesRequest()).nodes if e.node.hostname == host)
    return view
