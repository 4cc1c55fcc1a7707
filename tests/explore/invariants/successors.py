"""Trials of stop-first updates whose new task cannot start (docs/service-reference.md, "Preparation")."""

from collections.abc import Callable
from typing import Final

from tests.explore.driver.trials import Trial, Waits

from swarmnet.api.v1 import types_pb2 as types

_UNPULLABLE: Final = f"127.0.0.1:1/absent@sha256:{'0' * 64}"
"""Nothing listens there on a lab's hosts. The managers accept a digest without asking the registry."""
_KINDS: Final = {"--replicas=1": 1, "--replicas=2": 2, "--replicas=2 --stateful": 2, "--mode=global": 3}
"""The options of services, with their number of tasks."""


def _host_port(number: int) -> str:
    return f"mode=host,published={number},target=80"


def _start(trial: Trial, options: str = "") -> tuple[str, int]:
    kind = trial.dice.choice(list(_KINDS))
    parallelism = trial.dice.choice([0, 1, 2])
    return trial.create(f"{kind} --update-parallelism={parallelism} {options}"), _KINDS[kind]


def _while_serving(
    trial: Trial, name: str, old: set[str], holds: Callable[[], object]
) -> Callable[[], object]:
    """Return the condition, which also fails the trial as soon as an old task is told to stop."""

    def checked() -> object:
        trial.check("the old tasks to keep serving", trial.running(name) == old)
        return holds()

    return checked


def unfit_successors_stop_nothing(trial: Trial) -> Waits:
    """The update says why it waits, and a rollback or a later update ends the wait."""
    name, count = _start(trial)
    yield from trial.runs(name, count)
    old = trial.running(name)
    obstacle, cure = trial.dice.choice(
        [
            ("--reserve-memory=1024G", "--reserve-memory=0"),
            ("--generic-resource-add=gpu=1", "--generic-resource-rm=gpu"),
        ]
    )
    trial.update(name, obstacle)

    def says_why() -> bool:
        return "insufficient resources" in trial.update_status(name).postponed

    yield from trial.rests("the update to say why it waits", _while_serving(trial, name, old, says_why))
    for words in ("status",), ("service", "ps", "--no-trunc", name):
        out = trial.swarm.attempt(*words).out
        trial.check(f"the reason in `{words[0]}`: {out}", "insufficient resources" in out)
    if trial.dice.random() < 0.5:
        trial.command("service", "rollback", "-d", name)
        yield from trial.reaches(name, types.UPDATE_STATE_ROLLBACK_COMPLETED)
        trial.check("the old tasks to stay", trial.running(name) == old)
    else:
        trial.update(name, f"{cure} --force")
        yield from trial.reaches(name)
        trial.check("only new tasks", trial.running(name).isdisjoint(old))
    yield from trial.runs(name, count)


def failed_pulls_stop_nothing(trial: Trial) -> Waits:
    outcomes = {
        "pause": types.UPDATE_STATE_PAUSED,
        "rollback": types.UPDATE_STATE_ROLLBACK_COMPLETED,
        "continue": types.UPDATE_STATE_COMPLETED,
    }
    action = trial.dice.choice(list(outcomes))
    name, count = _start(trial, f"--update-failure-action={action}")
    yield from trial.runs(name, count)
    old = trial.running(name)
    trial.update(name, f"--image={_UNPULLABLE}")

    def has_acted() -> bool:
        is_rejected = any(task.state == types.TASK_STATE_REJECTED for task in trial.tasks(name))
        return is_rejected and trial.update_status(name).state == outcomes[action]

    yield from trial.rests(f"the update to {action}", _while_serving(trial, name, old, has_acted))


def successors_take_their_predecessors_room(trial: Trial) -> Waits:
    """Two services on one node swap their host ports, although each needs the other's task to stop."""
    host, ports = trial.hosts[0], (8096, 8097)
    options = f"--constraint=node.hostname=={host} --replicas-max-per-node=1"
    names = [trial.create(f"{options} --publish={_host_port(port)}") for port in ports]
    for name in names:
        yield from trial.runs(name, 1)
    for name, own, other in zip(names, ports, reversed(ports), strict=True):
        trial.update(name, f"--publish-rm={_host_port(own)} --publish-add={_host_port(other)}")
    for name in names:
        yield from trial.reaches(name)
        yield from trial.placed(name, [host])


SCRIPTS: Final = (
    unfit_successors_stop_nothing,
    failed_pulls_stop_nothing,
    successors_take_their_predecessors_room,
)
