"""Disaster recovery: a manager atomically becomes the only one, with keys that no node has used."""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import until
from tests.unit.local_raft import NOW, commit, fill, network, node
from tests.unit.raft_cluster import KEK, cluster

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, SwarmnetError
from swarmnet.core.identity.clients import is_client_accepted, put_client
from swarmnet.core.limits import EPOCHS_SKIPPED
from swarmnet.core.network.keys.entitlement import may_gossip
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.ca.cluster_secrets import secrets_of
from swarmnet.manager.network.keymanager import request_rotation
from swarmnet.manager.raft.entries import COMMAND, Entry, encode_payload
from swarmnet.manager.raft.member import Member
from swarmnet.manager.raft.storage import directory as storage
from swarmnet.manager.raft.storage.disk import REAL_DISK
from swarmnet.manager.settings import Settings
from swarmnet.manager.transitions.recovery import (
    become_only_manager,
    force_new_cluster,
    other_managers,
    revoke_credentials,
    revoke_credentials_and_workers,
    state_on_disk,
    unconfirmed_workers,
)

ME = Member("me", "192.0.2.1:2377", "192.0.2.1:2374")
OTHERS = [
    Member(name, f"192.0.2.{at}:2377", f"192.0.2.{at}:2374") for at, name in enumerate(("other", "third"), 2)
]


def manager(name: str, index: int) -> types.Node:
    return types.Node(
        meta=types.Meta(id=f"node-{name}"),
        role=types.ROLE_MANAGER,
        hostname=name,
        index=index,
        address=f"{name}:2377",
    )


def swarm() -> State:
    state = new_state()
    fill(state, manager("m1", 1), manager("m2", 2), manager("m3", 3), node("w1", 4), network("front"))
    return state


def taken_over(state: State, me: types.Node) -> None:
    become_only_manager(state, me, NOW, state.index + 2)


def test_other_managers_are_removed_and_everything_else_is_kept() -> None:
    state = swarm()
    assert other_managers(state, "node-m2") == ("m1", "m3")
    taken_over(state, types.Node(meta=types.Meta(id="node-m2"), role=types.ROLE_MANAGER, address="new:1"))
    nodes = {each.meta.id: each for each in state.all(types.Node)}
    assert nodes.keys() == {"node-m2", "node-w1"}
    assert (nodes["node-m2"].address, nodes["node-m2"].index, nodes["node-m2"].hostname) == ("new:1", 2, "m2")
    assert [each.name for each in state.all(types.Network)] == ["front"]


@pytest.mark.parametrize("known", [True, False])
def test_workers_are_stranded_if_the_new_managers_address_is_unknown(known: bool) -> None:
    state = swarm()
    address = next(each.address for each in state.all(types.Node) if each.meta.id == "node-m1")
    fresh = types.Node(meta=types.Meta(id="node-new"), role=types.ROLE_MANAGER, hostname="new")
    fresh.address = address if known else "198.51.100.7:2377"
    taken_over(state, fresh)
    assert next(iter(state.all(types.Cluster))).stranded is not known


def test_a_new_manager_gets_an_index_of_its_own() -> None:
    state = swarm()
    fresh = types.Node(meta=types.Meta(id="node-new"), role=types.ROLE_MANAGER, hostname="new")
    taken_over(state, fresh)
    indexes = {each.meta.id: each.index for each in state.all(types.Node)}
    assert indexes.keys() == {"node-new", "node-w1"}
    assert len({*indexes.values()}) == 2


def test_every_key_is_new_and_numbered_above_any_earlier_epoch() -> None:
    state = swarm()
    commit(state, lambda transaction: request_rotation(transaction, ["gossip"], "requested"))
    before = {each.meta.id: dict(each.secrets) for each in state.all(store.ScopeSecrets)}
    taken_over(state, manager("m1", 1))
    for scope in state.all(types.KeyScope):
        assert [(e.number, e.role) for e in scope.epochs] == [
            (int(NOW * 1000) * 16, types.EPOCH_ROLE_CURRENT)
        ]
        assert (scope.phase, scope.again) == (types.ROTATION_PHASE_STABLE, False)
    after = {each.meta.id: dict(each.secrets) for each in state.all(store.ScopeSecrets)}
    assert after.keys() == before.keys() == {"gossip", "net-front"}
    for scope_id, secrets in after.items():
        assert list(secrets) == [int(NOW * 1000) * 16]
        assert not {*secrets.values()} & {*before[scope_id].values()}


def test_two_recoveries_from_one_state_use_different_epoch_numbers() -> None:
    numbers = []
    for now in (NOW, NOW + 0.002, 0.0):  # the last by a clock that was never set
        state = swarm()
        become_only_manager(state, manager("m1", 1), now, state.index + 2)
        numbers += [epoch.number for scope in state.all(types.KeyScope) for epoch in scope.epochs[:1]]
    assert len({*numbers}) == 3
    assert min(numbers) == 1 + EPOCHS_SKIPPED


@pytest.mark.parametrize(
    ("change", "kept"), [(revoke_credentials, True), (revoke_credentials_and_workers, False)]
)
def test_restore_revokes_access_that_may_have_been_removed_since(
    change: Callable[[Transaction], None], *, kept: bool
) -> None:
    state = swarm()
    become_only_manager(state, manager("m1", 1), NOW, state.index + 2, change)
    held = secrets_of(Transaction(state))
    assert len({b"", held.worker_token_secret, held.manager_token_secret}) == 3  # none before
    assert unconfirmed_workers(state) == ([] if kept else ["w1"])
    node_ = state.get(types.Node, "node-w1")
    assert node_ is not None
    assert may_gossip(node_) is kept


def test_clients_survive_a_forced_cluster_but_not_a_restore() -> None:
    state = swarm()
    alice = types.Client(id="alice", name="alice", expires_at=stamp(NOW + 60))
    commit(state, lambda transaction: put_client(transaction, alice))
    taken_over(state, manager("m1", 1))
    assert [is_client_accepted(state, each) for each in ("alice", "unknown")] == [True, True]
    become_only_manager(state, manager("m1", 1), NOW, state.index + 2, revoke_credentials)
    assert [is_client_accepted(state, each) for each in ("alice", "unknown")] == [False, False]


def log_of_three(directory: Path) -> None:
    """Create the log of one of three members, with two commands of which one is committed."""
    stored = storage.create(directory, KEK, [ME, *OTHERS])
    stored.journal.set_vote(3, "other")
    for index, text in ((2, b"agreed on"), (3, b"not agreed on")):
        stored.journal.append(Entry(bytes([COMMAND]) + encode_payload(text), index, 3))
    stored.journal.commit_index = 2
    stored.journal.sync()
    stored.close()


def restart_log(directory: Path) -> None:
    stored = storage.open_existing(directory, KEK)
    storage.restart_from(stored, ME, b"the state", 5)
    stored.close()


def opened(directory: Path) -> tuple[dict[str, Member], int, int, bytes]:
    """Return the log's members, first and last index, and the snapshot's state, if any."""
    stored = storage.open_existing(directory, KEK)
    stored.close()
    state = stored.snapshot.state if stored.snapshot is not None else b""
    return stored.journal.members(), stored.journal.first.index, stored.journal.last.index, state


BEFORE = ({each.node_id: each for each in (ME, *OTHERS)}, 1, 3, b"")
DONE = ({"me": ME}, 4, 5, b"the state")


def test_a_restarted_log_is_the_state_and_one_member(tmp_path: Path) -> None:
    log_of_three(tmp_path)
    assert opened(tmp_path) == BEFORE
    restart_log(tmp_path)
    assert opened(tmp_path) == opened(tmp_path) == DONE
    stored = storage.open_existing(tmp_path, KEK)
    stored.close()
    assert (stored.journal.term, stored.journal.commit_index) == (3, 5)


@pytest.mark.slow
def test_restarting_a_log_is_atomic_under_kills(tmp_path: Path) -> None:
    """Each copy of the directory is what a kill before one system call leaves."""
    log_of_three(tmp_path / "raft")
    seen: list[Path] = []

    class Copying:
        """RealDisk, with a copy of the directory kept before each call."""

        def __getattr__(self, name: str) -> object:
            act = getattr(REAL_DISK, name)
            shutil.copytree(tmp_path / "raft", tmp_path / f"at-{len(seen)}")
            seen.append(tmp_path / f"at-{len(seen)}")
            return act

    stored = storage.open_existing(tmp_path / "raft", KEK, Copying())  # type: ignore[arg-type]
    storage.restart_from(stored, ME, b"the state", 5)
    stored.close()
    outcomes = [opened(each) for each in seen]
    assert (outcomes[0], opened(tmp_path / "raft")) == (BEFORE, DONE)
    done = [each == DONE for each in outcomes]
    assert done == sorted(done)
    assert all(each in (BEFORE, DONE) for each in outcomes)


@pytest.mark.slow
async def test_survivor_keeps_its_whole_log_and_refuses_the_other_managers(tmp_path: Path) -> None:
    async with cluster(tmp_path, 3) as made:
        leader = await made.leader()
        await made.put(b"agreed on")
        others = [each for each in made.managers if each is not leader]
        await asyncio.gather(*(each.stop() for each in others))
        with pytest.raises(SwarmnetError):
            await leader.node.propose(b"not agreed on", timeout_s=0.3)
        await leader.stop()
        stored = await asyncio.to_thread(storage.open_existing, leader.directory, KEK)
        end = stored.journal.last.index
        storage.restart_from(stored, leader.member, b"agreed on\nnot agreed on\ntaken over", end + 2)
        stored.close()

        await leader.start()
        await until(lambda: leader.node.is_leader)
        await leader.node.propose(b"alone", TIMEOUT_S)
        assert leader.machine.lines == [b"agreed on", b"not agreed on", b"taken over", b"alone"]
        assert leader.node.members.keys() == {leader.node_id}

        await asyncio.gather(*(each.start() for each in others))
        await until(lambda: any(each.node.is_leader for each in others))
        await leader.node.propose(b"undisturbed", TIMEOUT_S)
        assert leader.node.members.keys() == {leader.node_id}
        assert not any(leader.node.reachable(each.node_id) for each in others)
        assert all(b"undisturbed" not in each.machine.lines for each in others)


async def test_a_log_starts_from_a_state(tmp_path: Path) -> None:
    async with cluster(tmp_path) as made:
        only = made.new()
        storage.create_from(only.directory, KEK, only.member, b"one\ntwo", 7)
        with pytest.raises(FailedPrecondition, match="already holds"):
            storage.create_from(only.directory, KEK, only.member, b"", 7)
        await only.start()
        await until(lambda: only.node.is_leader)
        assert await only.node.propose(b"three", TIMEOUT_S) == 9  # 7 is in the state, 8 is the new leader's
        assert only.machine.lines == [b"one", b"two", b"three"]
        await made.add()
        await until(lambda: made.managers[1].machine.lines == only.machine.lines)
        await only.stop()
        await only.start()
        await until(lambda: only.machine.lines == [b"one", b"two", b"three"])


def test_recovered_swarm_does_not_reuse_the_indexes_that_it_lost(tmp_path: Path) -> None:
    state, kek = swarm(), SecretBytes(bytes(32))
    settings = Settings(tmp_path, tmp_path, "m1:2377", "m1:2378", "m1:2374", "192.0.2.1")
    storage.create_from(settings.raft_dir, kek, settings.member("node-m1"), state.freeze()(), 100)
    force_new_cluster(settings, "node-m1", kek)
    assert state_on_disk(settings, kek).history.since(100_000, [types.Network]) is None
