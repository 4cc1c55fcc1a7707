"""Commands on volumes, and checks of what the swarm says about them (docs/volumes.md)."""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from tests.explore.driver import waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.visitor import tasks_of
from tests.explore.model.slots import Copy
from tests.explore.model.state import ENGINE_HOST, Service


class Row(NamedTuple):
    used_by: str
    left_by: str


def listing(swarm: Swarm) -> dict[Copy, Row]:
    out = swarm.command("volume", "ls", "--format={{.Node}}|{{.Name}}|{{.LastUsedBy}}|{{.LeftBehindBy}}")
    return {Copy(*cells[:2]): Row(*cells[2:]) for cells in (each.split("|") for each in out.splitlines())}


def names(text: str, *words: str) -> bool:
    return all(re.search(rf"(?<![\w-]){re.escape(each)}(?![\w-])", text) for each in words)


def remove(swarm: Swarm, volume: str) -> None:
    swarm.settle()
    for copy in (each for each in listing(swarm) if each.volume == volume):
        swarm.command("volume", "rm", f"--node={copy.host}", volume)
        swarm.journal.removed.add(copy)


def offers(text: str) -> str:
    """Return the lists of copies to choose from. A message also names the nodes that have not reported."""
    return " ".join(re.findall(r"choose among (.*?) with `swarmnet volume choose ", text))


def await_refusal(
    swarm: Swarm, invariant: str, name: str, running: int, *reason: str, part: Callable[[str], str] = str
) -> None:
    """Wait until the service has that many processes, and a task without a node that names the reason."""

    def problems() -> list[str]:
        alive = [str(each) for each in swarm.journal.alive() if each.slot.service == name]
        require_none(invariant, [f"a task of {name} must wait, but it has {alive}"] * (len(alive) > running))
        messages = [each.message for each in tasks_of(swarm, name) if not each.node_id]
        is_right = len(alive) == running and any(names(part(each), *reason) for each in messages)
        return [] if is_right else [f"{name} has {alive}, and must wait for {reason}, but says {messages}"]

    waits.until_none(swarm, invariant, problems)


def choose(swarm: Swarm, name: str) -> int:
    """Choose the newest copy for a stopped slot if there are several, and return the number of choices."""
    volume, invariant = swarm.model.services[name].volume_of("1"), "unclear_copies_are_chosen"
    hosts = [each.host for each in swarm.journal.runs() if each.volume == volume and each.writes]
    if len(set(hosts)) < 2:
        return 0
    await_refusal(swarm, invariant, name, 0, *hosts, part=offers)
    for command in ("status", f"service ps --no-trunc {name}"):
        result = swarm.attempt(*command.split())
        is_shown = names(offers(text := result.out + result.err), *hosts)
        require_none(invariant, [f"`{command}` does not list the copies: {text}"] * (not is_shown))
    swarm.command("volume", "choose", f"--node={hosts[-1]}", volume, f"{name}.1")
    return 1


def lose(swarm: Swarm, name: str, *, returns: bool) -> None:
    """Move a single replica's volume away behind the worker's back, and see that no task starts unnoticed."""
    (task,), invariant = swarm.settle().of(name), "vanished_volumes_are_noticed"
    (run,) = (each for each in swarm.journal.alive() if each.slot.service == name)
    path = swarm.command(
        "volume", "inspect", f"--node={run.host}", "--format={{.Mountpoint}}", run.volume
    ).strip()
    hidden = f"{path.rpartition('/')[0]}/.lost-{run.task}"
    swarm.lab.run(run.host, ["mv", path, hidden]).check_returncode()
    swarm.crash(task)
    waits.until_none(swarm, invariant, lambda: [f"{run} still runs"] * (run in swarm.journal.alive()))
    if is_stateful := swarm.model.services[name].stateful:
        await_refusal(swarm, invariant, name, 0, run.volume, "gone", "--empty")
    if returns:
        swarm.lab.run(run.host, ["mv", "-T", hidden, path]).check_returncode()
    else:
        swarm.journal.given_up.add(run)
        if is_stateful:
            swarm.command("volume", "choose", "--empty", f"--node={run.host}", run.volume, run.name)
    swarm.settle()
    out = swarm.transcript("service", "ps", "--no-trunc", name)
    has_warned = "gets an empty volume" in out or "without its data" in out
    require_none(
        invariant, [f"{name} started empty, but `service ps` says: {out}"] * (not returns and not has_warned)
    )


def meet_namesakes(swarm: Swarm, name: str) -> None:
    """Create volumes in Docker that are named like those of a single replica and of a second one."""
    (task,), invariant = swarm.settle().of(name), "dockers_volumes_are_known"
    own, next_ = (swarm.model.services[name].volume_of(slot) for slot in "12")
    for volume in own, next_:
        swarm.docker.command("volume", "create", volume)

    def unknown() -> list[str]:
        output = swarm.attempt("volume", "choose", f"--node={ENGINE_HOST}", next_, f"{name}.2")
        return [] if "separate volumes" in output.err else [f"the managers do not know {next_}: {output.err}"]

    waits.until_none(swarm, invariant, unknown)
    before = {each for each in swarm.journal.alive() if each.slot.service == name}
    swarm.crash(task)

    def stopped() -> list[str]:
        alive = {each for each in swarm.journal.alive() if each.slot.service == name}
        return [] if alive - before else [f"{name} has not started again on {own}"]

    waits.until_none(swarm, invariant, stopped)
    swarm.settle()
    swarm.command("service", "update", "-d", name, "--replicas=2")
    await_refusal(swarm, invariant, name, 1, next_, ENGINE_HOST, "--empty")
    swarm.command("service", "update", "-d", name, "--replicas=1")
    swarm.command("volume", "rm", f"--node={ENGINE_HOST}", next_)
    swarm.docker.command("volume", "rm", own)


@contextmanager
def resuming(swarm: Swarm, host: str) -> Iterator[None]:
    """Wait until each slot that waits for the host's data has a new process there."""
    pinned = [name for name, each in swarm.model.services.items() if each.is_pinned]
    old = [each for each in swarm.journal.alive() if each.host == host and each.slot.service in pinned]
    yield

    def waiting() -> list[str]:
        resumed = {each.slot for each in swarm.journal.alive() if each.host == host and each not in old}
        return [f"{each} has no successor on its data" for each in old if each.slot not in resumed]

    waits.until_none(swarm, "slots_find_their_data", waiting)


def vacate(swarm: Swarm, host: str, *command: str) -> None:
    """Drain or promote a settled node. The command must name what stays behind, and what stops."""
    wanted = [
        run.name if service.is_pinned else run.volume
        for run in swarm.journal.alive()
        if run.host == host and run.writes and (service := swarm.model.services[run.slot.service]).replicas
        if service.is_pinned or (run.volume and swarm.model.fits_elsewhere(service, host))
    ]
    text = swarm.transcript(*command)
    missing = [f"`{' '.join(command)}` does not name {e}: {text}" for e in wanted if not names(text, e)]
    require_none("departures_name_their_data", missing)


def check_warning(swarm: Swarm, service: Service, output: str) -> dict[str, int]:
    """Check that the creation of a service has warned of a second writer, or that start-first is ignored."""
    if not service.volume or service.readonly or swarm.model.outdated:
        return {}
    if service.start_first and service.stateful:
        missing = [f"no warning that it is updated stop-first: {output}"] * (not names(output, "stop-first"))
        require_none("ignored_update_orders_are_reported", missing)
        return {"ignored update orders reported": 1}
    others = [each for each in swarm.model.users(service.volume).values() if not each.joins_writer]
    has_second = service.start_first or any(each.replicas for each in others)
    if service.replicas != 1 or service.has_volume_per_slot or not has_second:
        return {}
    has_warned = names(output, "second writer", service.volume)
    missing = [f"no warning of a second writer of {service.volume}: {output}"] * (not has_warned)
    require_none("second_writers_are_reported", missing)
    return {"second writers reported": 1}
