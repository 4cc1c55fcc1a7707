"""Simulated clusters under random faults violate no invariant, and each safeguard is needed for that.

A failing test names its seed; `make sim-raft SEED=<seed>` prints the trace.
"""

from collections.abc import Callable, Iterator

import pytest
from pysyncobj import SyncObj
from tests.sim.raft_runner import quietly
from tests.sim.raft_sim import run

from swarmnet.manager.raft import entries, library, outbox
from swarmnet.manager.raft.acceptance import Acceptance
from swarmnet.manager.raft.guard import Guard, Verdict
from swarmnet.manager.raft.presumed_members import PresumedMembers
from swarmnet.manager.raft.reads import Reads
from swarmnet.manager.raft.rollback_detection import Ages
from swarmnet.manager.raft.storage import directory
from swarmnet.manager.raft.storage.disk import File
from swarmnet.manager.raft.storage.journal import Journal
from swarmnet.manager.raft.storage.segments import Segments, _Segment

SEEDS = (*range(20), 54, 66, 83, 171)
SEEDS_WITH_COPIES = (*range(10), *range(26, 31))
SEEDS_WITH_SNAPSHOTS = (*range(6), *range(37, 43))
"""These include the seeds that fail below when a safeguard is removed."""


@pytest.fixture(autouse=True)
def silence() -> Iterator[None]:
    with quietly():
        yield


@pytest.mark.slow
async def test_random_faults_violate_no_invariant() -> None:
    for seed in SEEDS:
        outcome = run(seed)
        assert outcome.violation is None, f"SEED={seed}: {outcome.violation}\n{outcome.story}"


@pytest.mark.slow
async def test_restored_directories_violate_no_invariant() -> None:
    for seed in SEEDS_WITH_COPIES:
        outcome = run(seed, copies=True)
        assert outcome.violation is None, f"SEED={seed}: {outcome.violation}\n{outcome.story}"


@pytest.mark.parametrize(
    ("where", "name", "seeds"), [(directory, "is_copy", range(30, 36)), (Journal, "join_at", range(7, 13))]
)
async def test_restored_directory_violates_an_invariant_without_recovery(
    where: object, name: str, seeds: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(where, name, lambda *_: False)
    assert any(run(seed, copies=True).violation for seed in seeds)


@pytest.mark.slow
async def test_restored_machines_violate_no_invariant() -> None:
    for seed in SEEDS_WITH_SNAPSHOTS:
        outcome = run(seed, snapshots=True)
        assert outcome.violation is None, f"SEED={seed}: {outcome.violation}\n{outcome.story}"


async def test_restored_machine_violates_an_invariant_without_rollback_detection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Ages, "reminder", lambda *_: None)
    assert any(run(seed, snapshots=True).violation for seed in range(42, 48))


async def test_simulation_is_deterministic() -> None:
    assert run(3).digest == run(3).digest != run(4).digest


# Each of these removes one safeguard, and some seed must then fail. Safeguards against rare coincidences are
# covered in test_lost_writes.py.

Patch = Callable[[pytest.MonkeyPatch], None]


def cut_what_matches(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Guard, "_append", lambda _guard, message: Verdict(message))


def promise_before_the_disk_has_it(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(outbox, "is_promise", lambda _message: False)


def forget_to_sync(patch: pytest.MonkeyPatch) -> None:
    write = Segments._write

    def written(segments: Segments, segment: _Segment, file: File, body: bytes) -> None:
        with pytest.MonkeyPatch.context() as for_now:
            for_now.setattr(file, "sync", lambda: None)
            write(segments, segment, file, body)

    patch.setattr(Segments, "_write", written)


def read_without_asking(patch: pytest.MonkeyPatch) -> None:
    asked = Reads.answered
    patch.setattr(Reads, "answered", lambda reads, term, index, _peers: asked(reads, term, index, ()))


def begin_two_changes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Acceptance, "_check_no_pending_change", lambda _acceptance: None)


def make_changes_again(patch: pytest.MonkeyPatch) -> None:
    """Apply membership changes a second time when they commit, as the plain library does."""
    apply = library._Library._SyncObj__doApplyCommand
    again = SyncObj._SyncObj__doApplyCommand

    def applied(node: library._Library, command: bytes) -> None:
        (again if command[0] == entries.MEMBERSHIP else apply)(node, command)

    patch.setattr(library._Library, "_SyncObj__doApplyCommand", applied)


def follow_members_only(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PresumedMembers, "accepts", lambda *_: False)


PROTECTIONS: list[tuple[Patch, range]] = [
    (cut_what_matches, range(1, 40)),
    (promise_before_the_disk_has_it, range(66, 74)),
    (forget_to_sync, range(40)),
    (read_without_asking, range(54, 64)),
    (begin_two_changes, range(83, 113)),
    (make_changes_again, range(2, 17)),
    (follow_members_only, range(171, 176)),
]


@pytest.mark.parametrize(("without", "seeds"), PROTECTIONS, ids=[each.__name__ for each, _ in PROTECTIONS])
async def test_simulation_fails_without_each_safeguard(
    without: Patch, seeds: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    without(monkeypatch)
    assert any(run(seed).violation for seed in seeds)
