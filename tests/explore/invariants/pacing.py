"""Trials of when tasks are replaced (docs/services.md, "Rolling updates", "Rollbacks" and "Jobs").

Times come from the managers' records and have only lower bounds, which a slow machine cannot break.
"""

import re
from itertools import pairwise
from typing import Final

from tests.explore.driver.trials import IDLE, Trial, Waits

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.text.timestamps import seconds

_STAMP_S: Final = 0.1
"""The precision of a difference between timestamps."""


def _ends_after(trial: Trial, counts: dict[str, int]) -> Waits:
    return trial.rests(
        f"only ended tasks, {counts}",
        lambda: all(len(trial.tasks(e)) == count and not trial.places(e) for e, count in counts.items()),
    )


def restarts_follow_conditions(trial: Trial) -> Waits:
    failure = trial.dice.choice(["exit 1", "kill -9 $$"])
    cases = ("none", failure, 1), ("on-failure", "true", 1), ("on-failure", failure, 2), ("any", "true", 2)
    options = "--restart-delay=0s --restart-max-attempts=1 --restart-condition="
    created = {trial.create(options + e, program): (e, program, count) for e, program, count in cases}
    yield from _ends_after(trial, {name: count for name, (_, _, count) in created.items()})
    if trial.swarm.model.outdated:  # 0.8.0 takes a completed one-shot for a problem
        return
    out = trial.swarm.attempt("status").out
    for name, (condition, program, _) in created.items():
        is_one_shot = program == "true" and condition != "any"
        trial.check(f"`status` to name {name} unless it has completed: {out}", (name in out) != is_one_shot)


def crash_loops_are_problems(trial: Trial) -> Waits:
    """A server that keeps exiting with 0 stays a problem while one of its tasks runs."""
    if trial.swarm.model.outdated:  # 0.8.0 only counts the running tasks
        return
    name = trial.create("--restart-delay=0s", "sleep 4")
    yield from trial.until(
        "three exits", lambda: sum(e.state == types.TASK_STATE_COMPLETE for e in trial.tasks(name)) >= 3
    )
    yield from trial.runs(name, 1)
    out = trial.swarm.attempt("status").out
    trial.check(f"`status` to name its exit: {out}", re.search(rf"{name} ./1 \([^)]*ended with 0\)", out))


def attempts_are_counted(trial: Trial) -> Waits:
    """Each slot has its own attempts, and a new restart policy resets them."""
    window = trial.dice.choice(["", "--restart-window=1h"])
    name = trial.create(f"--replicas=2 --restart-delay=0s --restart-max-attempts=1 {window}", "exit 1")
    yield from _ends_after(trial, {name: 4})
    trial.update(name, "--replicas=1 --restart-max-attempts=2 --update-failure-action=continue")
    yield from trial.until("two more attempts", lambda: sum(e.slot == 1 for e in trial.tasks(name)) >= 4)


def attempts_outlive_the_history(trial: Trial) -> Waits:
    """A slot keeps five ended tasks beside its last, however many attempts it has."""
    if not trial.swarm.model.outdated:  # 0.8.0 keeps a task for each attempt
        name = trial.create("--restart-delay=0s --restart-max-attempts=7", "exit 1")
        yield from _ends_after(trial, {name: 6})


def restarts_wait(trial: Trial) -> Waits:
    """A restart waits for its delay, and attempts before the window do not count."""
    name = trial.create("--restart-delay=2s --restart-max-attempts=1 --restart-window=1s", "exit 1")
    slow = trial.create("--restart-delay=1h", f'[ "$FIXED" ] && {IDLE}')

    def ends() -> list[float]:
        return [seconds(each.state_at) for each in trial.tasks(name) if each.state == types.TASK_STATE_FAILED]

    yield from trial.until("three failures", lambda: len(ends()) >= 3)
    trial.check(f"2 s between {ends()}", all(b - a > 2 - _STAMP_S for a, b in pairwise(ends())))
    trial.update(name, "--replicas=0")
    states = [types.TASK_STATE_FAILED, types.TASK_STATE_PENDING]
    yield from trial.until("a delayed restart", lambda: [each.state for each in trial.tasks(slow)] == states)
    trial.update(slow, "--env-add=FIXED=1")
    yield from trial.runs(slow, 1)


def failed_checks_count_in_a_row(trial: Trial) -> Waits:
    """A task completes although every second health check fails."""
    checks = "$(wc -l </mnt/checks)"
    name = trial.create(
        f"--health-cmd='echo >>/mnt/checks; exit $(({checks} % 2))' --health-interval=500ms "
        "--health-retries=2 --restart-condition=none --mount=type=tmpfs,target=/mnt",
        f"touch /mnt/checks; until [ {checks} -ge 8 ]; do sleep 0.5; done",
    )
    yield from _ends_after(trial, {name: 1})
    trial.check("a completed task", trial.tasks(name)[0].state == types.TASK_STATE_COMPLETE)


def parallelism_is_exact(trial: Trial) -> Waits:
    """An update and its rollback each replace their own number of slots, and then wait for their delay."""
    name = trial.create(
        "--replicas=3 --update-parallelism=2 --update-delay=1h --rollback-parallelism=1 --rollback-delay=1h"
    )

    def replaces(count: int, *words: str) -> Waits:
        old = trial.running(name)
        trial.command("service", *words, "-d", name)
        return trial.rests(
            f"{count} replaced tasks",
            lambda: len(trial.running(name) - old) == len(old - trial.running(name)) == count,
        )

    yield from trial.runs(name, 3)
    yield from replaces(2, "update", "--env-add=NEW=1")
    yield from replaces(1, "rollback")


def updates_keep_their_pace(trial: Trial) -> Waits:
    """Slots follow the order, each waits for the delay or a second, and the last one is monitored."""
    order, delay_s = trial.dice.choice(["stop-first", "start-first"]), trial.dice.choice([0, 3])
    name = trial.create(f"--replicas=2 --update-order={order} --update-delay={delay_s}s --update-monitor=2s")
    yield from trial.runs(name, 2)
    trial.update(name, trial.dice.choice(["--force", "--env-add=NEW=1", "--workdir=/tmp"]))
    yield from trial.reaches(name)
    yield from trial.runs(name, 2)
    trial.check("two old and two new tasks", len(trial.tasks(name)) == 4)
    *old, first, second = trial.tasks(name)
    gap_s = seconds(second.started_at) - seconds(first.started_at)
    trial.check(f"a longer delay than {gap_s:.1f} s", gap_s > max(delay_s, 1) - _STAMP_S)
    gap_s = seconds(trial.update_status(name).completed_at) - seconds(second.started_at)
    trial.check(f"longer monitoring than {gap_s:.1f} s", gap_s > 2 - _STAMP_S)
    for new in (first, second):
        gap_s = next(seconds(e.state_at) for e in old if e.slot == new.slot) - seconds(new.started_at)
        trial.check(f"{order}, not an overlap of {gap_s:.1f} s", (gap_s > 0) == (order == "start-first"))


def updates_keep_the_quorum(trial: Trial) -> Waits:
    """An update begins with the slot that is down, and stops no other while that one is down again."""
    journal, slot = trial.swarm.journal, trial.dice.randint(2, 3)
    name = trial.create(
        f"--stateful --replicas=3 --restart-delay=1h --update-delay=1h {journal.mount}",
        "until [ -e /mnt/sick-$SWARMNET_TASK_ID ]; do sleep 0.3; done; sleep 0.5; exit 1",
    )
    yield from trial.runs(name, 3)
    others = {each.meta.id for each in trial.tasks(name) if each.slot != slot}

    def fail() -> Waits:
        journal.mark_sick(*trial.running(name) - others)
        return trial.until(f"slot {slot} to fail", lambda: trial.running(name) == others)

    def is_postponed() -> bool:
        trial.check("the other slots to keep their tasks", trial.running(name) == others)
        return f"{name}.{slot}" in trial.update_status(name).postponed

    yield from fail()
    trial.update(name, "--force")
    yield from trial.until(f"a new task only in slot {slot}", lambda: trial.running(name) > others)
    yield from fail()  # after the monitor period, so the update counts no failure
    trial.update(name, "--update-delay=0s")
    yield from trial.rests(f"the update to wait for slot {slot}", is_postponed)
    out = trial.swarm.attempt("status").out
    trial.check(f"the update's wait in `status`: {out}", trial.update_status(name).postponed in out)
    trial.update(name, "--force")
    for each in trial.until("three new tasks", lambda: len(trial.running(name) - others) == 3):
        trial.check("two tasks to run throughout", len(trial.running(name)) >= 2)
        yield each


def start_first_makes_room(trial: Trial) -> Waits:
    room = trial.dice.choice(["--replicas-max-per-node=1", "--publish=mode=host,published=8098,target=80"])
    options = (
        f"--update-order=start-first --update-parallelism=0 --constraint=node.hostname!={trial.hosts[0]}"
    )
    name = trial.create(f"--replicas=2 {room} {options}")
    yield from trial.runs(name, 2)
    old = trial.running(name)
    trial.update(name, "--force")
    for each in trial.until("two new tasks", lambda: len(trial.running(name) - old) == 2):
        trial.check("one task to stop at a time", trial.running(name))
        yield each
    yield from trial.placed(name, trial.hosts[1:])


def failures_count_above_the_ratio(trial: Trial) -> Waits:
    """An update tolerates one failure of two at a ratio of 0.5. Two count, even if the tasks ran at first."""
    outcomes = {"pause": types.UPDATE_STATE_PAUSED, "rollback": types.UPDATE_STATE_ROLLBACK_COMPLETED}
    action = trial.dice.choice(list(outcomes))
    name = trial.create(
        "--replicas=2 --env=N={{.Task.Slot}} --env=BAD=0 --restart-delay=1h --update-parallelism=0 "
        f"--update-monitor=1h --update-max-failure-ratio=0.5 --update-failure-action={action}",
        f"[ $N -gt $BAD ] && {IDLE}; sleep $BAD; exit 1",
    )
    yield from trial.runs(name, 2)
    trial.update(name, "--env-add=BAD=1")
    yield from trial.rests(
        "a failure", lambda: types.TASK_STATE_FAILED in [e.state for e in trial.tasks(name)]
    )
    trial.check("the update to go on", trial.update_status(name).state == types.UPDATE_STATE_UPDATING)
    trial.update(name, "--env-add=BAD=2")
    yield from trial.reaches(name, outcomes[action])
    if action == "pause":
        status, tasks = trial.swarm.attempt("status"), trial.swarm.attempt("service", "ps", name)
        trial.check("`status` to name the pause", f"the update of {name} is paused" in status.out)
        trial.check("`service ps` to name the logs", f"swarmnet service logs {name}" in tasks.err)
        trial.command("service", "rollback", "-d", name)
    yield from trial.runs(name, 2)
    running = (each for each in trial.tasks(name) if each.meta.id in trial.running(name))
    trial.check("the last completed version", all("BAD=0" in each.spec.env for each in running))


def jobs_limit_concurrency(trial: Trial) -> Waits:
    """A job runs `--max-concurrent` tasks at once, and an update runs it again to its end."""
    name = trial.create("--mode=replicated-job --replicas=3 --max-concurrent=2", f'[ "$GO" ] || {IDLE}')
    yield from trial.rests("two tasks", lambda: len(trial.running(name)) == len(trial.tasks(name)) == 2)
    trial.update(name, "--env-add=GO=1")
    states = [types.TASK_STATE_COMPLETE] * 3
    yield from trial.rests("three completions", lambda: [each.state for each in trial.tasks(name)] == states)


SCRIPTS: Final = (
    updates_keep_the_quorum,
    updates_keep_their_pace,
    failures_count_above_the_ratio,
    restarts_wait,
    failed_checks_count_in_a_row,
    parallelism_is_exact,
    attempts_are_counted,
    attempts_outlive_the_history,
    jobs_limit_concurrency,
    restarts_follow_conditions,
    crash_loops_are_problems,
    start_first_makes_room,
)
