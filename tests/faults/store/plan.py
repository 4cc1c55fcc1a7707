"""The steps that a state allows, and the plan that a seed draws from them."""

import random
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from tests.faults.store.model import HOSTS, MEMBERS, MOST_REPLICAS, PROCESS_HOST, State, Step, after

RECORDS: Final = ("networks", "hosts", "present", "endpoints", "names", "keys", "keeper")
"""The kinds of the store's keys."""
STEERING: Final = ("networks", "hosts", "endpoints", "keys")
"""The kinds of records that steer traffic."""
FAULTS: Final = {
    *("worker-restart", "worker-kill", "worker-absence", "engine-restart", "power-off", "cut-off"),
    *("member-off", "member-restart", "rolling-restart", "store-off"),
    *("delete-one", "delete-some", "delete-all", "forge", "replay"),
}
_RARE: Final = {"replace-key": 0.4, "renew": 0.6, "rolling-restart": 0.6, "worker-absence": 0.6}
"""The weights of the steps that take longest."""
_CHOICES: Final = range(10)
"""A step's last argument, which selects among the store's keys."""
_MOST_STEPS_IN_A_FAULT: Final = 3


def allowed(state: State) -> list[Step]:
    """Return the steps that the manual promises to work in this state."""
    lines = (*_commands(state), *_restarts(state), *_faults(state))
    return [*map(Step.parse, lines), *endings(state)]


def endings(state: State) -> list[Step]:
    """Return the steps that end the state's faults."""
    lines = {
        "store-on": state.is_store_down,
        f"member-on {state.member_off}": state.member_off,
        f"reconnect {state.cut_off}": state.cut_off,
        f"boot {state.host_off}": state.host_off,
    }
    return [Step.parse(line) for line, is_due in lines.items() if is_due]


def _commands(state: State) -> Iterator[str]:
    """Yield the operator's commands. A new address needs the store, and every host must learn of it."""
    can_create = not state.is_store_down and not state.cut_off
    yield from (f"rotate {host}" for host in HOSTS if state.has_store(host))
    for each in state.deployed():
        service = f"{each.host} {each.name}"
        if not each.is_stopped:
            yield from (f"restart {service}", f"stop {service}")
        if can_create:
            yield f"{'start' if each.is_stopped else 'recreate'} {service}"
        if can_create and not (each.is_stopped or each.address or each.port):
            yield from (f"scale {service} {n}" for n in range(1, MOST_REPLICAS + 1) if n != each.replicas)
    if can_create:
        if state.host_off != PROCESS_HOST:
            yield "reattach"
        if not state.project_down:
            yield from (f"down {host}" for host in state.hosts())
        elif state.project_down != state.host_off:
            yield f"up {state.project_down}"


def _restarts(state: State) -> Iterator[str]:
    for host in state.hosts():
        yield from (f"worker-restart {host}", f"worker-kill {host}")
        # The engine would start a stopped container, whose lease may have ended.
        if not (state.has_outage and any(each.is_stopped for each in state.services if each.host == host)):
            yield f"engine-restart {host}"


def _faults(state: State) -> Iterator[str]:
    """Yield the faults. Only a member's power cut combines with another one."""
    if state.has_outage:
        return
    for host in HOSTS:
        yield from (f"power-off {host}", f"cut-off {host}", f"worker-absence {host}")
    yield "delete-all"
    for choice in _CHOICES:
        yield f"delete-some {choice}"
        yield from (f"delete-one {kind} {choice}" for kind in RECORDS)
        yield from (f"{verb} {kind} {choice}" for verb in ("forge", "replay") for kind in STEERING)
    if not state.member_off:
        yield from ("store-off", "rolling-restart", "renew", "replace-key")
        yield from (f"{verb} {each}" for verb in ("member-off", "member-restart") for each in MEMBERS)


def draw(seed: int) -> Iterator[Step]:
    """Yield the seed's steps without end. A verb becomes less likely with each use, so short runs vary."""
    rng, state, steps_left = random.Random(seed), State(), 0
    uses: Counter[tuple[str, bool]] = Counter()
    while True:
        ending = endings(state)
        if ending and steps_left <= 0:
            step = rng.choice(ending)
        else:
            steps = [each for each in allowed(state) if each not in ending]
            verbs = sorted({each.verb for each in steps})
            weights = [_RARE.get(each, 1) / (1 + uses[each, state.has_outage]) ** 3 for each in verbs]
            (verb,) = rng.choices(verbs, weights)
            uses[verb, state.has_outage] += 1
            step = rng.choice([each for each in steps if each.verb == verb])
        new = after(state, step)
        has_begun = len(endings(new)) > len(ending)
        state, steps_left = new, rng.randint(1, _MOST_STEPS_IN_A_FAULT) if has_begun else steps_left - 1
        yield step


def parse(lines: Iterable[str]) -> list[Step]:
    """Read a plan, with a step on each line. Raise ValueError for a step that its state does not allow."""
    steps = [Step.parse(text) for line in lines if (text := line.partition("#")[0].strip())]
    state = State()
    for step in steps:
        if step not in allowed(state):
            raise ValueError(f"`{step}` is no step, or is not allowed after the earlier ones")
        state = after(state, step)
    return steps
