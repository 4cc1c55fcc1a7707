"""Check rotation_world.py's invariants with every single fault at every step, and with random faults.

A failing run prints its seed, and `make sim-rotation SEED=<seed>` reproduces it.
"""

import gc
import json
import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest
import structlog
from tests.sim import rotation_scenarios as scenarios
from tests.sim import rotation_worker
from tests.sim.fake_kernel import FakeKernel
from tests.sim.rotation_world import NET, World

from swarmnet.core.network.datapath import plan as plan_module
from swarmnet.core.network.datapath.plan import PutPolicy
from swarmnet.core.network.datapath.xfrm import Sa
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.derivation import EpochSecret
from swarmnet.manager.store import join_yielding_gil
from swarmnet.worker.network.ipsec.ledger import Ledger

TWO = scenarios.NAMES[:2]
SCRIPT = scenarios.rotation(TWO)


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    """Silence the logs of thousands of reconcile passes."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    yield
    structlog.reset_defaults()


async def test_fault_free_rotation_goes_through_all_phases() -> None:
    async with scenarios.world(TWO) as world:
        phases: list[int] = []
        for event in SCRIPT:
            await scenarios.apply_event(world, event)
            if world.scope().phase not in phases[-1:]:
                phases.append(world.scope().phase)
        assert phases == [
            rotation.STABLE,
            rotation.PREPARE,
            rotation.SWITCH,
            rotation.RETIRE,
            rotation.STABLE,
        ]
        world.check_at_rest()


@pytest.mark.parametrize("fault", list(scenarios.interruptions(TWO)), ids=scenarios.named)
@pytest.mark.extended
async def test_rotation_survives_a_fault_at_any_step(fault: list[scenarios.Event]) -> None:
    for at in range(len(SCRIPT) + 1):
        await scenarios.interrupted(SCRIPT, at, fault)


@pytest.mark.slow
async def test_rotation_survives_a_delayed_message() -> None:
    for script in scenarios.with_a_late_message(SCRIPT):
        await scenarios.interrupted(script, 0, [])


async def test_rotation_waits_for_a_slow_worker_and_an_absent_one_catches_up() -> None:
    for script in scenarios.LAGGARDS:
        await scenarios.interrupted(script, 0, [])


@pytest.mark.parametrize("name", TWO)
@pytest.mark.parametrize("then", scenarios.AFTER_A_KILL, ids=scenarios.named)
@pytest.mark.extended
async def test_rotation_survives_a_kill_at_any_kernel_change(name: str, then: list[scenarios.Event]) -> None:
    for at, event in enumerate(SCRIPT):
        if event == ("deliver", name):
            for changes in range(scenarios.LONGEST_STEP):
                after = [(each[0], name) if len(each) > 1 else each for each in then]
                await scenarios.interrupted(SCRIPT, at, [("kill in", name, str(changes)), *after])


@pytest.fixture
def lockdown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rotation_worker, "FakeKernel", partial(FakeKernel, in_lockdown=True))


@pytest.mark.usefixtures("lockdown")
async def test_restart_in_lockdown_keeps_every_sa_at_any_step() -> None:
    async with scenarios.world(TWO) as world:
        kernel = world.workers["w1"].kernel
        for event in SCRIPT:
            await scenarios.apply_event(world, event)
            before = dict(kernel.sas)
            for each in ("restart", "w1"), ("register", "w1"), ("exchange", "w1"):
                await scenarios.apply_event(world, each)
            assert all(kernel.sas.get(id_, sa) is sa for id_, sa in before.items())
            assert world.has_tunnel(*TWO)
        await world.settles()
        assert world.current() == 2


@pytest.mark.usefixtures("lockdown")
@pytest.mark.parametrize("changes", range(6))
async def test_kill_in_lockdown_while_a_peers_new_key_replaces_sas(changes: int) -> None:
    new_key = [("lose key", "w2"), ("register", "w2"), ("exchange", "w2"), ("plan",), ("push", "w1")]
    await scenarios.interrupted([*new_key, ("kill in", "w1", str(changes))], 0, [])


@pytest.mark.usefixtures("lockdown")
async def test_upgrade_in_lockdown_keeps_the_tunnel_and_rotates_once() -> None:
    async with scenarios.world(TWO) as world:
        file = world.workers["w1"]._folder / "run/ledger.json"
        file.write_text(json.dumps(json.loads(file.read_text())[:5]))  # as 0.8.0 wrote it
        epochs = []
        for _ in range(2):
            await scenarios.apply_event(world, ("restart", "w1"))
            await world.settles()
            epochs.append(world.current())
        assert epochs == [2, 2]


_SILENCE = [("breaks", "w2"), ("silent", "w2"), ("orphan", "w2")]
_WITHOUT_W2 = [("plan",), ("exchange", "w1"), ("time", "60")] * 5


async def test_silent_worker_keeps_its_tunnel_through_ordinary_events_and_its_return():
    async with scenarios.world(TWO) as world:
        script = [*_SILENCE, *_WITHOUT_W2]
        for fault in ("restart", "w1"), ("leader dies",), ("restart", "w2"):
            script += [fault, ("register", "w1"), *_WITHOUT_W2]
        script += [("register", "w2"), *[("plan",), ("exchange", *TWO), ("time", "10")] * 6]
        for event in script:
            await scenarios.apply_event(world, event)
            assert world.has_tunnel(*TWO), event
        assert world.current() == 2


@pytest.mark.parametrize(
    ("then", "keeps_tunnel"),
    [([], True), (_WITHOUT_W2 * 2, False), ([("rotate",), *_WITHOUT_W2[:7]], False)],
    ids=["in time", "deadline", "requested"],
)
async def test_scheduled_rotation_waits_for_a_silent_worker(then, keeps_tunnel):
    async with scenarios.world(TWO) as world:
        for event in [
            *_SILENCE,
            ("time", "43200"),
            *[("plan",), ("exchange", "w1"), ("time", "10")] * 6,
            *then,
        ]:
            await scenarios.apply_event(world, event)
        assert world.has_tunnel(*TWO) == keeps_tunnel
        assert (world.current() == 1) == keeps_tunnel


@pytest.mark.parametrize("missed", [1, 8, 16])  # an SPI has four bits of the epoch
async def test_silent_worker_is_cut_off_by_other_rotations_and_catches_up(missed):
    async with scenarios.world(TWO) as world:
        for event in _SILENCE + [("rotate",), *_WITHOUT_W2] * missed:
            await scenarios.apply_event(world, event)
        assert not world.has_tunnel(*TWO)
        await world.settles()
        assert world.has_tunnel(*TWO)
        assert world.current() == 1 + missed


@pytest.mark.parametrize("fault", [[], [("leader dies",), ("register", "w1")]], ids=scenarios.named)
@pytest.mark.parametrize("cause", [("rotate",), ("time", "43200")], ids=["requested", "scheduled"])
@pytest.mark.parametrize("silence", [_SILENCE, _SILENCE[:1]], ids=["down", "late"])
async def test_rotation_waits_again_for_a_cut_off_worker_only_after_its_return(silence, cause, fault):
    scheduled = [("time", "43200"), *[("plan",), ("exchange", "w1"), ("time", "10")] * 5]
    async with scenarios.world(TWO) as world:
        for event in [*silence, cause, *_WITHOUT_W2 * 2, *fault, *scheduled, *scheduled]:
            await scenarios.apply_event(world, event)
        assert (world.current(), world.scope().phase) == (4, rotation.STABLE)
        await world.settles()
        for event in [*silence, *scheduled]:
            await scenarios.apply_event(world, event)
        assert world.has_tunnel(*TWO)
        assert world.acks.waiting_for(NET) == ("node-w2",)


async def _rotated(world: World) -> None:
    await scenarios.apply_event(world, ("rotate",))
    await world.settles()


def _pair_keys(world: World) -> set[bytes]:
    """Return the workers' public pair keys for the current epoch."""
    kept = (worker.epoch_pair_keys(NET).get(world.current()) for worker in world.workers.values())
    return {each.public for each in kept if each is not None}


async def test_each_epoch_has_fresh_pair_keys() -> None:
    """`settles` checks that the SAs are derived from them, and that the earlier ones are erased."""
    async with scenarios.world(TWO) as world:
        seen = _pair_keys(world)
        for epochs in (1, 2, 3):
            assert len(seen) == epochs * len(TWO)
            world.restart("w1")
            await world.settles()
            await _rotated(world)
            seen |= _pair_keys(world)


@pytest.mark.parametrize("restarted", [False, True], ids=["running", "restarted"])
async def test_no_retired_key_returns_when_the_managers_are_rolled_back(restarted: bool) -> None:
    async with scenarios.world(TWO) as world:
        kernel, snapshot = world.workers["w1"].kernel, world.state.freeze(join_yielding_gil)()
        retired = {sa.fingerprint for sa in kernel.seen_sas()}
        for _ in range(2):
            await _rotated(world)
        world.roll_back(snapshot)
        if restarted:
            world.restart("w1")
        for name in TWO:
            world.register(name)
        if restarted:  # it has no usable keys, so its traffic stops until the new epoch
            world.catching_up["w1"] = 1 << 62
        for event in [("exchange", *TWO), ("exchange", *TWO), ("plan",)] * 3:
            await scenarios.apply_event(world, event)
            assert retired.isdisjoint(sa.fingerprint for sa in kernel.seen_sas())
        world.catching_up.clear()
        await world.settles()
        assert world.current() > 3


@pytest.fixture
def no_collector() -> Iterator[None]:
    """Disable the garbage collector, so that objects in reference cycles stay visible."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("no_collector")
async def test_withdrawn_key_is_freed() -> None:
    async with scenarios.world(TWO) as world:
        for event in SCRIPT:
            await scenarios.apply_event(world, event)
        assert NET in _scopes_of_keys()
        for name in TWO:
            await scenarios.apply_event(world, ("task ends", name))
        await scenarios.apply_event(world, ("exchange", *TWO))
        assert NET not in _scopes_of_keys()


def _scopes_of_keys() -> set[str]:
    """Return the scopes of all epoch secrets and SAs that exist in this process."""
    return {each.scope for each in gc.get_objects() if isinstance(each, EpochSecret | Sa)}


@pytest.mark.parametrize("seed", [*range(1, 31), 196, 297])
async def test_random_run_keeps_the_invariants(seed: int) -> None:
    await scenarios.RandomRun(seed).run()


def _waits_for_none(*_: object) -> frozenset[str]:
    return frozenset()


def _waits_only_to_prepare(scope: Any, up: Any, reports: Any) -> frozenset[str]:
    return _waiting_for(scope, up, reports) if scope.phase == rotation.PREPARE else frozenset()


def _policies_first(wanted: Any, actual: Any, outdated: Any) -> Any:
    return sorted(_secure(wanted, actual, outdated), key=lambda step: not isinstance(step, PutPolicy))


def _from_0(_: object, sas: Any) -> dict[str, int]:
    return {sa.fingerprint: 0 for sa in sas}


def _keeps_all(scope: Any, held: Any, create: int, fresh: bytes) -> dict[int, bytes]:
    """Replace rotation.kept_secrets with a version that also keeps the secrets of retired epochs."""
    return {**held, **_kept_secrets(scope, held, create, fresh)}


_waiting_for, _secure = rotation.waiting_for, plan_module._secure
_kept_secrets = rotation.kept_secrets


@pytest.mark.parametrize(
    ("where", "name", "broken", "noticed"),
    [
        (rotation, "waiting_for", _waits_for_none, "cannot receive epoch|cannot decrypt epoch"),
        (rotation, "waiting_for", _waits_only_to_prepare, "sends to w. with an SA that it does not have"),
        (plan_module, "_secure", _policies_first, "has installed a policy before its SA"),
        (plan_module, "_outdated_sas", lambda *_: {}, r"has SAs of epochs \[.*, .*, .*, .*\]"),
        (rotation, "kept_secrets", _keeps_all, "secrets of .* are kept"),
        (Ledger, "begin", _from_0, "is reused under one key"),
    ],
    ids=[
        "switch too early",
        "retire too early",
        "policy before SA",
        "four epochs",
        "secret kept",
        "number again",
    ],
)
async def test_broken_rule_is_detected(
    where: Any, name: str, broken: Callable[..., Any], noticed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This shows that the invariant checks can fail, in a run that passes with the rule intact."""
    with monkeypatch.context() as patch:
        patch.setattr(where, name, broken)
        run = await _first_failing_run()
        with pytest.raises(AssertionError, match=noticed):
            await run()
    await run()


async def _first_failing_run():
    scripted = (partial(scenarios.interrupted, script, 0, []) for script in scenarios.LAGGARDS)
    for run in (*scripted, *(scenarios.RandomRun(seed).run for seed in range(1, 400))):
        try:
            await run()
        except AssertionError:
            return run
    pytest.fail("no run detects the broken rule")
