"""Checks of what the swarm reports about the keys of nodes that are down (docs/encryption.md)."""

from collections.abc import Iterator

from tests.explore.driver import waits
from tests.explore.driver.swarm import Swarm
from tests.explore.model.rotations import possible_standings

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.text.timestamps import seconds


def check_reports(swarm: Swarm) -> dict[str, int]:
    """Judge each down node that keeps a task on an encrypted network, and count its standings."""
    counts: dict[str, int] = {}

    def problems() -> Iterator[str]:
        counts.clear()
        nodes = (each.node for each in swarm.api.ListNodes(control.ListNodesRequest()).nodes)
        down = {each.meta.id: each for each in nodes if each.state == types.NODE_STATE_DOWN}
        networks = swarm.api.ListNetworks(control.ListRequest()).networks
        encrypted = {each.meta.id for each in networks if each.encrypted}
        tasks = swarm.api.ListTasks(control.ListTasksRequest()).tasks
        kept = [each for each in tasks if each.unreachable and each.node_id in down]
        for view in (each for each in waits.keys(swarm) if each.scope.meta.id in encrypted):
            for id_ in {each.node_id for each in kept if view.scope.meta.id in each.spec.networks}:
                yield from _misreports(swarm, view, down[id_], counts)

    waits.until_none(swarm, "down_holders_are_reported", lambda: list(problems()))
    return counts


def _misreports(
    swarm: Swarm, view: control.KeyView, node: types.Node, counts: dict[str, int]
) -> Iterator[str]:
    host, name = node.hostname, view.name
    if (holder := next((each for each in view.down if each.node_id == node.meta.id), None)) is None:
        yield f"{host} is not listed as a down holder of {name}"
        return
    (current,) = (each for each in view.scope.epochs if each.role == types.EPOCH_ROLE_CURRENT)
    is_newer = seconds(current.created_at) > seconds(node.meta.updated_at) and not swarm.model.setup.soak
    had_key = swarm.shared_epochs.get(view.scope.meta.id) == current.number
    found = "cut off" if holder.cut_off else "keeping"
    counts[f"down holders {found}"] = counts.get(f"down holders {found}", 0) + 1
    if found not in possible_standings(had_key=had_key, key_is_newer=is_newer):
        yield f"{host} is wrongly reported as {found} at epoch {current.number} of {name}"
    if holder.cut_off and node.meta.id in view.waiting_for:
        yield f"the rotation of {name} waits for {host}, which it has cut off"
    text = f"cut off from {name}" if holder.cut_off else f"the key of {name}"
    for command in ("key", "ls"), ("encryption", "status", name):
        lines = swarm.attempt(*command).err.splitlines()
        if not any(host in each and text in each for each in lines):
            yield f"{host} is {found}, but `{' '.join(command)}` says: {lines}"
