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
    UNKNOWN,
    V0_1,
    V0_2,
    V0_3,
    V0_4,
    V0_5,
    V0_6,
    V0_7,
    V0_8,
    cluster_version,
    format_version,
    supported_version,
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
    """Return a manager's node as that release records it."""
    node = types.Node(meta=types.Meta(id=name), hostname=name, role=types.ROLE_MANAGER)
    if version:
        node.certificate_expires_at.seconds = 1
    if version >= V0_2:
        node.key_derivation = types.KEY_DERIVATION_GOSSIP
    if version >= V0_3:
        node.capabilities.cluster_version = version
    return node


def worker(name: str, version: int, **fields: Any) -> types.Node:
    """Return a worker's node as that release records it."""
    node = types.Node(meta=types.Meta(id=name), hostname=name, role=types.ROLE_WORKER, **fields)
    if version:
        node.data_path_address = "192.0.2.1"
    if version >= V0_2:
        node.pair_key = bytes(32)
    if version >= V0_3:
        node.capabilities.cluster_version = version
    return node


def swarm(*nodes: types.Node, version: int = UNKNOWN) -> State:
    state = new_state()
    local.fill(state, *nodes, version=version)
    return state


def settled(state: State, **reported: int) -> int:
    local.settle(state, VersionMonitor(reported.get).plan)
    return cluster_version(state)


def test_the_current_version_is_that_of_the_release() -> None:
    project = tomllib.loads((Path(__file__).parents[4] / "pyproject.toml").read_text())["project"]
    assert project["version"].startswith(f"{format_version(CURRENT)}.")


@pytest.mark.parametrize("version", [UNKNOWN, V0_1, V0_2, V0_3])
def test_supported_version_is_inferred_for_each_release(version: int) -> None:
    assert supported_version(manager("m", version)) == supported_version(worker("w", version)) == version


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (worker("w", V0_3), V0_3),
        (worker("w", CURRENT + 1), CURRENT),
        (worker("w", V0_2), V0_2),
        (worker("w", V0_2, state=types.NODE_STATE_DOWN), V0_2),
        (worker("w", V0_1), V0_1),
        (worker("w", UNKNOWN), V0_1),
        (manager("m2", V0_2), V0_2),
        (manager("m2", UNKNOWN), V0_1),
    ],
)
def test_version_rises_to_what_every_node_supports(other: types.Node, expected: int) -> None:
    state = swarm(manager("m1", CURRENT), other)
    assert settled(state) == expected
    local.remove(state, types.Node, other.meta.id)
    assert settled(state) == CURRENT
    events = [each.attributes["version"] for each in state.all(types.Event) if each.action == "version-raise"]
    assert events[-1] == format_version(CURRENT)


@pytest.mark.parametrize("version", [V0_2, V0_3])
def test_version_never_falls(version: int) -> None:
    state = swarm(manager("m1", V0_3), manager("m2", UNKNOWN), worker("w", V0_1), version=version)
    assert settled(state) == version


def test_raft_connection_overrides_a_managers_recorded_version() -> None:
    """m2 was downgraded under an old leader, which left its record as it was."""
    state = swarm(manager("m1", V0_2), manager("m2", V0_3))
    assert settled(state, m1=V0_3, m2=0) == V0_2
    assert settled(state, m1=V0_3, m2=V0_3) == V0_3


@pytest.mark.parametrize("rise_first", [True, False])
def test_old_node_cannot_join_while_the_version_rises(rise_first: bool) -> None:
    state = swarm(manager("m1", V0_3), version=V0_2)
    rise, admission = Transaction(state), Transaction(state)
    VersionMonitor(lambda _: None).plan(rise, local.NOW)
    guard_admission(admission, V0_2)
    admission.put(worker("w", V0_2))
    commands = [each.command(stamp(local.NOW)) for each in (rise, admission)[:: 1 if rise_first else -1]]
    first, second = (each.SerializeToString() for each in commands if each is not None)
    local.apply(state, first)
    assert isinstance(state.apply(state.index + 1, second), Rejected)


@pytest.mark.parametrize(
    ("version", "other", "of_managers", "of_all"),
    [
        (V0_1, manager("m2", V0_1), False, False),
        (V0_1, worker("w", V0_1), True, False),
        (V0_2, manager("m2", UNKNOWN), True, True),
    ],
    ids=["an old manager", "an old worker", "a manager that was just promoted"],
)
def test_features(version: int, other: types.Node, of_managers: bool, of_all: bool) -> None:
    state = swarm(manager("m1", V0_3), other, version=version)
    for view in (state, Transaction(state)):
        assert is_enabled(view, Feature.SPEC_OPTIONS) is of_managers
        assert is_enabled(view, Feature.PAIR_KEYS_REQUIRED) is of_all


@pytest.mark.parametrize(
    ("version", "format_"),
    [(V0_2, 1), (V0_3, 2), (V0_4, 3), (V0_5, 4), (V0_6, 5), (V0_7, 6), (V0_8, 7), (CURRENT, 8)],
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
    assert wire.min_version == version
    assert json.loads((tmp_path / RELEASE_FILE).read_text())["format"] == format_
