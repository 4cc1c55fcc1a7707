"""The cluster version: when it rises, what it enables, and what it does to a manager's directory."""

import asyncio
import json
import tomllib
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.compat.version import (
    CURRENT,
    OLDEST,
    UNKNOWN,
    cluster_version,
    format_version,
)
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Rejected, State, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.host.aio.cancellation import cancel_and_wait
from swarmnet.host.daemon.directories import RELEASE_FILE, claim
from swarmnet.manager.cluster.cluster_version import VersionMonitor, follow_version, guard_admission
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.transport.wire import Wire
from swarmnet.manager.store import Store


def manager(name: str, version: int) -> types.Node:
    return node(name, version, role=types.ROLE_MANAGER)


def worker(name: str, version: int, **fields: Any) -> types.Node:
    return node(name, version, role=types.ROLE_WORKER, **fields)


def node(name: str, version: int, **fields: Any) -> types.Node:
    return types.Node(meta={"id": name}, hostname=name, capabilities={"cluster_version": version}, **fields)


def swarm(*nodes: types.Node, version: int = OLDEST) -> State:
    state = new_state()
    local.fill(state, *nodes, version=version)
    return state


def settled(state: State, **reported: int) -> int:
    local.settle(state, VersionMonitor(reported.get).plan)
    return cluster_version(state)


def test_the_current_version_is_that_of_the_release() -> None:
    project = tomllib.loads((Path(__file__).parents[4] / "pyproject.toml").read_text())["project"]
    assert project["version"].startswith(f"{format_version(CURRENT)}.")


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (worker("w", CURRENT + 1), CURRENT),
        (worker("w", OLDEST), OLDEST),
        (worker("w", OLDEST, state=types.NODE_STATE_DOWN), OLDEST),
        (worker("w", UNKNOWN), OLDEST),
        (manager("m2", OLDEST), OLDEST),
        (manager("m2", UNKNOWN), OLDEST),
    ],
)
def test_version_rises_to_what_every_node_supports(other: types.Node, expected: int) -> None:
    state = swarm(manager("m1", CURRENT), other)
    assert settled(state) == expected
    local.remove(state, types.Node, other.meta.id)
    assert settled(state) == CURRENT
    events = [each.attributes["version"] for each in state.all(types.Event) if each.action == "version-raise"]
    assert events[-1] == format_version(CURRENT)


@pytest.mark.parametrize("version", [OLDEST, CURRENT])
def test_version_never_falls(version: int) -> None:
    state = swarm(manager("m1", CURRENT), manager("m2", UNKNOWN), worker("w", OLDEST - 1), version=version)
    assert settled(state) == version


def test_raft_connection_overrides_a_managers_recorded_version() -> None:
    """m2 was downgraded under an old leader, which left its record as it was."""
    state = swarm(manager("m1", OLDEST), manager("m2", CURRENT))
    assert settled(state, m1=CURRENT, m2=OLDEST) == OLDEST
    assert settled(state, m1=CURRENT, m2=CURRENT) == CURRENT


@pytest.mark.parametrize("rise_first", [True, False])
def test_old_node_cannot_join_while_the_version_rises(rise_first: bool) -> None:
    state = swarm(manager("m1", CURRENT), version=OLDEST)
    rise, admission = Transaction(state), Transaction(state)
    VersionMonitor(lambda _: None).plan(rise, local.NOW)
    guard_admission(admission, OLDEST)
    admission.put(worker("w", OLDEST))
    commands = [each.command(stamp(local.NOW)) for each in (rise, admission)[:: 1 if rise_first else -1]]
    first, second = (each.SerializeToString() for each in commands if each is not None)
    local.apply(state, first)
    assert isinstance(state.apply(state.index + 1, second), Rejected)


@pytest.mark.parametrize(
    ("version", "other", "of_managers", "of_all"),
    [
        (OLDEST, manager("m2", OLDEST), False, False),
        (OLDEST, worker("w", OLDEST), True, False),
        (CURRENT, manager("m2", UNKNOWN), True, True),
    ],
    ids=["an old manager", "an old worker", "a manager that was just promoted"],
)
def test_features(version: int, other: types.Node, of_managers: bool, of_all: bool) -> None:
    state = swarm(manager("m1", CURRENT), other, version=version)
    for view in (state, Transaction(state)):
        assert is_enabled(view, Feature.LOADED_BUILDS) is of_managers
        assert is_enabled(view, Feature.SINGLE_WRITERS) is of_all


@pytest.mark.parametrize(
    ("version", "format_"),
    [(0, 1), (2, 1), (3, 2), (4, 3), (5, 4), (6, 5), (7, 6), (8, 7), (CURRENT, 8)],
)
async def test_manager_applies_the_version_to_raft_and_its_directory(
    tmp_path: Path, version: int, format_: int
) -> None:
    store = Store(new_state())
    local.fill(store.state, version=version)
    wire = Wire(Member("m1", "", ""), None, Counter())  # type: ignore[arg-type]
    claim(tmp_path, "swarmnet-manager")
    following = asyncio.create_task(follow_version(store, wire, tmp_path))
    await asyncio.sleep(0)
    await cancel_and_wait(following)
    assert wire.min_version == max(version, OLDEST)
    assert json.loads((tmp_path / RELEASE_FILE).read_text())["format"] == format_
