"""The removal of a host that has data, and the commands that let its slots go on (docs/volumes.md)."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from tests.explore.driver import absences, volumes, waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.visitor import tasks_of, visitor
from tests.explore.model import writers
from tests.explore.model.slots import Run
from tests.explore.model.state import DATA_FOLDER

from swarmnet.api.v1 import types_pb2 as types

_REFUSED: Final = "removals_spare_data"
_WAITS: Final = "slots_outwait_removals"
_HOLD_S: Final = 2.0


def remove(swarm: Swarm, host: str, *, leaves_first: bool) -> dict[str, int]:
    """Remove a worker, by force only if it needs that. Its slots with data must then wait."""
    runs = swarm.journal.runs()
    holders = writers.holders(swarm.model, host, runs)
    waiting = [each for each in holders if each in swarm.journal.alive()]
    if not leaves_first:
        swarm.command("node", "rm", "--force", host)
        swarm.attempt("swarm", "leave", on=host)  # fails if the worker has learned of its removal
    else:
        swarm.command("swarm", "leave", on=host)
        _await_down(swarm, host)
        if holders:
            _require_refusal(swarm, host, holders)
        swarm.command("node", "rm", *["--force"] * writers.may_hold_data(swarm.model, host, runs), host)
    _await_pending(swarm, waiting)
    return {"removals refused": int(leaves_first and bool(holders)), "waits after removals": len(waiting)}


def remove_former_entry(swarm: Swarm, host: str, node: str) -> None:
    """Remove the old entry of a host that has joined again, once the new one has reported its data."""
    _await_down(swarm, node)

    def refusal() -> list[str]:
        result = swarm.attempt("node", "rm", node)
        return [f"{host} has joined again, but `node rm` says: {result.err}"] * bool(result.status)

    waits.until_none(swarm, _REFUSED, refusal)


def _await_down(swarm: Swarm, node: str) -> None:
    def others() -> list[str]:
        state = swarm.command("node", "inspect", "--format={{.Status.State}}", node).strip()
        return [f"{node} has left, but is {state}"] * (state != "down")

    waits.until_none(swarm, "swarm_settles", others)


def _require_refusal(swarm: Swarm, host: str, holders: Sequence[Run]) -> None:
    result = swarm.attempt("node", "rm", host)
    is_refused = result.status and any(volumes.names(result.err, each.slot.service) for each in holders)
    text = f"{host} has the data of {holders[0]}, but `node rm` exits with {result.status}: {result.err}"
    require_none(_REFUSED, [text] * (not is_refused))


def _await_pending(swarm: Swarm, runs: Sequence[Run]) -> None:
    """Wait until the runs' slots say how to go on. None of them may start meanwhile."""

    def require_no_start() -> None:
        last = {each.slot: each for each in swarm.journal.runs()}
        require_none(_WAITS, [f"{last[e.slot]} has succeeded {e}" for e in runs if last[e.slot] is not e])

    def problems() -> list[str]:
        require_no_start()
        found = [f"{each} still runs" for each in runs if each in swarm.journal.alive()]
        for name in {each.slot.service for each in runs}:
            pending = [e.message for e in tasks_of(swarm, name) if e.state == types.TASK_STATE_PENDING]
            if not any("volume choose" in each for each in pending):
                found.append(f"{name} does not say how to go on: {pending}")
            found += absences.unreported(swarm, name)
        return found

    waits.until_none(swarm, _WAITS, problems)
    time.sleep(_HOLD_S * bool(runs))
    require_no_start()


def relocate(swarm: Swarm, name: str, how: str, *, drains: bool) -> dict[str, int]:
    """Drain or remove a settled single writer's host, and start the slot on another as `node retire` says."""
    (run,) = (each for each in swarm.journal.alive() if each.slot.service == name)
    other = next(each for each in reversed(swarm.model.setup.workers) if each != run.host)
    data = run.volume or swarm.stores.mount(swarm.model.services[name])["source"]
    counts = {f"slots moved by `{how}`": 1}
    if how == "copy" and run.volume:  # that copy alone must not attract the slot
        _fill(swarm, run, other)
    if drains:
        absences.drain(swarm, run.host, force=False)
    else:
        counts |= remove(swarm, run.host, leaves_first=True)
    if how in ("empty", "rm"):
        swarm.journal.given_up.add(run)
    if how == "rm":
        with _scaled_to_zero(swarm, name):  # a copy that a slot waits for counts as in use
            swarm.command("volume", "rm", f"--node={run.host}", data)
            swarm.journal.removed.add(run.copy)
    elif how == "refill":
        with _scaled_to_zero(swarm, name):
            _fill(swarm, run, other)
    else:
        if how == "copy" and run.store:
            swarm.stores.fill(other, run.store, run.writers)
        swarm.command("volume", "choose", *["--empty"] * (how == "empty"), f"--node={other}", data, run.name)
    _await_successor(swarm, run, "" if how == "rm" else other)
    if run.store:  # the model needs to know that only one host has files
        swarm.stores.erase(run.host, run.store)
    return counts


@contextmanager
def _scaled_to_zero(swarm: Swarm, name: str) -> Iterator[None]:
    def remaining() -> list[str]:
        tasks = (each for each in tasks_of(swarm, name) if each.state <= types.TASK_STATE_RUNNING)
        return [f"{name} still has the task {each.meta.id}" for each in tasks]

    swarm.command("service", "scale", "-d", f"{name}=0")
    waits.until_none(swarm, "swarm_settles", remaining)
    yield
    swarm.command("service", "scale", "-d", f"{name}=1")


def _fill(swarm: Swarm, run: Run, host: str) -> None:
    """Restore what the run has seen of its volume on another host, with a job."""
    words = f"--mode=replicated-job --constraint=node.hostname=={host}"
    words += f" --mount=source={run.volume},target={DATA_FOLDER} host sh -c"
    script = f"umask 0; printf ' %s' {' '.join(run.writers)} >{DATA_FOLDER}/writers"
    with visitor(
        swarm, "filler", *words.split(), script, until=lambda e: e.state == types.TASK_STATE_COMPLETE
    ):
        pass

    def unlisted() -> list[str]:
        return [f"`volume ls` lacks {run.volume} on {host}"] * (
            (host, run.volume) not in volumes.listing(swarm)
        )

    waits.until_none(swarm, "copies_are_listed", unlisted)


def _await_successor(swarm: Swarm, run: Run, host: str) -> None:
    def missing() -> list[str]:
        hosts = [each.host for each in swarm.journal.alive() if each.slot == run.slot and each is not run]
        is_there = hosts == [host] if host else bool(hosts)
        messages = [each.message for each in tasks_of(swarm, run.slot.service) if not each.node_id]
        return [f"{run.name} must run on {host or 'any host'}, but is on {hosts}: {messages}"] * (
            not is_there
        )

    waits.until_none(swarm, "slots_follow_the_operator", missing)
