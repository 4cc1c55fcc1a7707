"""Waits within an action, for updates and rotations."""

import time
from collections.abc import Callable
from typing import Final

from tests.explore.driver.failure import Stuck
from tests.explore.driver.swarm import Swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

LIMIT_S: Final = 60.0
_POLL_S: Final = 0.3


def until_none(
    swarm: Swarm, invariant: str, problems: Callable[[], list[str]], seconds: float = LIMIT_S
) -> None:
    """Wait until there are no problems, or raise Stuck."""
    deadline = time.monotonic() + swarm.limit_s(seconds)
    while found := problems():
        if time.monotonic() > deadline:
            raise Stuck(invariant, "; ".join(found[:5]))
        time.sleep(_POLL_S)


def until_update_is(swarm: Swarm, name: str, state: str) -> None:
    def other_state() -> list[str]:
        status = swarm.api.GetService(control.GetRequest(ref=name)).service.update_status
        now = types.UpdateState.Name(status.state).removeprefix("UPDATE_STATE_").lower()
        return [] if now == state else [f"the update of {name} is {now}, not {state}: {status.message}"]

    until_none(swarm, "failing_updates_follow_their_action", other_state)


def until_all_slots_are_updated(swarm: Swarm, name: str) -> None:
    """Wait until each slot has had a task of the newest version. With start-first, the old ones remain."""
    service = swarm.api.GetService(control.GetRequest(ref=name)).service
    wanted = swarm.model.task_count(swarm.model.services[name])

    def too_few() -> list[str]:
        tasks = swarm.api.ListTasks(control.ListTasksRequest()).tasks
        new = (e for e in tasks if (e.service_id, e.spec_version) == (service.meta.id, service.spec_version))
        count = len({each.slot or each.node_id for each in new})
        return [f"the update of {name} has reached {count} of {wanted} slots"] * (count < wanted)

    until_none(swarm, "failing_updates_follow_their_action", too_few)


def keys(swarm: Swarm) -> list[control.KeyView]:
    return list(swarm.api.ListKeys(control.ListKeysRequest()).keys)


def epochs(view: control.KeyView) -> list[int]:
    return sorted(each.number for each in view.scope.epochs)


def rotate_all_keys(swarm: Swarm) -> None:
    """Rotate all keys, and wait until the old ones are retired."""
    old = {each.scope.meta.id: epochs(each)[-1] for each in keys(swarm)}
    swarm.command("key", "rotate", "--detach")

    def unretired() -> list[str]:
        late = (each for each in keys(swarm) if epochs(each)[0] <= old.get(each.scope.meta.id, -1))
        return [
            f"{each.name} has the epochs {epochs(each)}, and waits for {each.waiting_for}" for each in late
        ]

    until_none(swarm, "rotations_finish", unretired)
