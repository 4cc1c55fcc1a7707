"""Replacement of the endpoint signing key: it is announced, then used, and all endpoints are signed again."""

from ipaddress import ip_address
from typing import cast

import pytest
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.moment import Moment
from swarmnet.core.network.endpoints import Endpoint, number_of, public_key, sign, verify
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import State, Transaction
from swarmnet.manager.dispatcher.assignment import _common
from swarmnet.manager.loops.loop import AGAIN
from swarmnet.manager.migrations.oldest import raise_to_oldest
from swarmnet.manager.migrations.task_attachments import may_sign
from swarmnet.manager.network import endpoint_keys
from swarmnet.manager.network.endpoint_keys import ANNOUNCE_S, OVERLAP_S, EndpointKeys, replace_endpoint_key
from swarmnet.manager.orchestrator import allocator, scheduler
from swarmnet.manager.store import Store
from swarmnet.manager.transitions.recovery import become_only_manager

OLD = SecretBytes(bytes(range(32)))
MANAGER = types.Node(meta=types.Meta(id="node-m2"), role=types.ROLE_MANAGER, hostname="m2", index=9)


def swarm(count: int = 3) -> State:
    """Return a swarm with one worker, which runs `count` tasks on a network."""
    state = new_state()
    objects = local.node("w1", 1), local.network("net"), local.service("web", count, ["net-net"])
    local.fill(state, MANAGER, *objects)
    local.edit(state, types.Cluster, "cluster", lambda c: setattr(c, "endpoint_public_key", public_key(OLD)))
    local.settle(state, trusting_orchestrator().plan, allocator.Allocator().plan, scheduler.Scheduler().plan)
    return state


def trusted_keys(state: State) -> list[bytes]:
    """Return the keys that workers are sent, the signing one first."""
    common = _common(state.cluster())
    return [common.endpoint_public_key, *common.more_endpoint_public_keys]


def signers(state: State) -> set[bytes]:
    """Return the trusted keys that signed the existing endpoints."""
    signers = set()
    for task in local.tasks(state):
        (attachment,) = task.attachments
        ip = ip_address(attachment.address.split("/")[0])
        endpoint = Endpoint(attachment.network_id, task.meta.id, ip, attachment.mac, task.node_id)
        signers.add(
            next((key for key in trusted_keys(state) if verify(key, endpoint, attachment.signature)), b"")
        )
    return signers


def numbers(state: State) -> list[int]:
    return [number_of(each.signature) for task in local.tasks(state) for each in task.attachments]


def private(state: State) -> store.ClusterSecrets:
    secrets = state.get(store.ClusterSecrets, "cluster")
    assert secrets is not None
    return secrets


def test_next_key_is_announced_first_and_former_key_is_trusted_until_replaced() -> None:
    state, keys, now = swarm(), EndpointKeys(may_sign), local.NOW
    local.commit(state, lambda transaction: replace_endpoint_key(transaction, now))
    assert local.settle(state, keys.plan, now=now) == now + ANNOUNCE_S
    old, new = trusted_keys(state)
    assert (old, signers(state)) == (public_key(OLD), {old})
    now += ANNOUNCE_S
    assert local.settle(state, keys.plan, now=now) == now + OVERLAP_S
    assert (trusted_keys(state), signers(state)) == ([new, old], {new})
    assert OLD.reveal() not in private(state).SerializeToString()
    now += OVERLAP_S
    assert local.settle(state, keys.plan, now=now) is None
    assert trusted_keys(state) == [new]


@pytest.mark.parametrize("set_by_s", [-3600.0, 3600.0])
def test_stepping_the_clock_changes_no_steps_duration(set_by_s: float) -> None:
    state, keys = swarm(), EndpointKeys(may_sign)
    local.commit(state, lambda transaction: replace_endpoint_key(transaction, local.NOW))
    for passed_s, is_replaced in ((0.0, False), (ANNOUNCE_S - 1, False), (ANNOUNCE_S, True)):
        now = Moment(local.NOW + passed_s + (set_by_s if passed_s else 0), passed_s)
        local.settle(state, keys.plan, now=now)
        assert (trusted_keys(state)[0] != public_key(OLD)) is is_replaced


def test_second_replacement_also_replaces_the_announced_key() -> None:
    """A manager that was removed meanwhile knew that key, too."""
    state, now = swarm(), local.NOW
    for later in (0.0, 5.0):
        local.commit(state, lambda t, later=later: replace_endpoint_key(t, now + later))  # type: ignore[misc]
    assert len(trusted_keys(state)) == 2
    assert local.settle(state, EndpointKeys(may_sign).plan, now=now + ANNOUNCE_S) == now + 5 + ANNOUNCE_S


def test_migration_brings_the_id_key_and_revokes_an_attachment_that_imitates_a_service() -> None:
    state, keys = swarm(1), EndpointKeys(may_sign)
    (genuine,) = local.tasks(state)
    imitation = types.Task()
    imitation.CopyFrom(genuine)  # stands for one that an older manager signed
    imitation.meta.CopyFrom(types.Meta(id="w" * 16 + "imitation"))
    imitation.service_id = ""
    victim = local.service("victim", 0)
    victim.meta.id = "s" * 16 + "imitation"
    local.put(state, imitation, victim)
    local.edit(state, store.ClusterSecrets, "cluster", lambda held: held.ClearField("id_key"))
    assert local.commit(state, lambda t: raise_to_oldest(t, local.NOW))
    due: float | None = local.NOW
    while due is not None:
        due = local.settle(state, keys.plan, now=due)
    id_key = private(state).id_key
    assert len(id_key) == 32
    assert public_key(OLD) not in trusted_keys(state)
    assert {task.meta.id for task in local.tasks(state) if task.attachments[0].signature} == {genuine.meta.id}
    assert not local.commit(state, lambda t: raise_to_oldest(t, local.NOW))
    assert private(state).id_key == id_key


def test_numbers_grow_with_each_assignment_of_an_address() -> None:
    state = swarm(1)
    plans = trusting_orchestrator().plan, allocator.Allocator().plan, scheduler.Scheduler().plan
    local.edit(state, types.Network, "net-net", lambda n: setattr(n.subnets[0], "ip_range", "10.0.1.0/30"))
    seen = []
    for _ in range(3):
        (task,) = local.tasks(state)
        seen.append((task.attachments[0].address, *numbers(state)))
        local.remove(state, types.Task, task.meta.id)
        local.settle(state, *plans)
    assert seen[0][0] == seen[-1][0]
    assert sorted({number for _, number in seen}) == [number for _, number in seen]
    assert seen[0][1] > 0


def test_signatures_of_state_format_1_are_renewed_with_a_number() -> None:
    state = swarm(230)
    for task in local.tasks(state):
        (attachment,) = task.attachments
        endpoint = Endpoint(
            attachment.network_id,
            task.meta.id,
            ip_address(attachment.address.split("/")[0]),
            attachment.mac,
            "x",
        )
        legacy = types.Attachment(signature=sign(OLD, endpoint))
        local.edit(state, types.Task, task.meta.id, lambda t, new=legacy: _replace(t, new))  # type: ignore[misc]
    assert set(numbers(state)) == {0}
    local.settle(state, EndpointKeys(may_sign).plan)
    assert min(numbers(state)) > 0
    assert signers(state) == {public_key(OLD)}


def _replace(task: types.Task, by: types.Attachment) -> None:
    task.attachments[0].signature, task.attachments[0].signed_by = by.signature, 0


async def test_key_is_replaced_when_a_manager_is_removed() -> None:
    made = Store(new_state(), lambda: local.NOW)
    made.state = swarm()
    made.attach(local.LocalRaft(made))
    api = make_api(made, FakeManagers())
    for ref, count in (("node-w1", 1), ("node-m2", 2)):
        await api.RemoveNode(control.RemoveNodeRequest(ref=ref, force=True), NO_CONTEXT)
        assert len(trusted_keys(made.state)) == count


def test_recovery_replaces_the_key_and_raises_endpoint_numbers() -> None:
    state = swarm()
    before = max(numbers(state))
    become_only_manager(state, MANAGER, local.NOW, state.index + 2)
    local.settle(state, EndpointKeys(may_sign).plan, now=local.NOW + ANNOUNCE_S)
    assert signers(state) == {trusted_keys(state)[0]} != {public_key(OLD)}
    assert min(numbers(state)) > before + (1 << 39)


def test_endpoints_whose_signing_was_not_committed_are_signed_the_next_time() -> None:
    """A conflict with any change of these tasks is enough."""
    state, keys, now = swarm(), EndpointKeys(may_sign), local.NOW
    local.commit(state, lambda transaction: replace_endpoint_key(transaction, now))
    now += ANNOUNCE_S
    for _ in range(5):
        transaction = Transaction(state)
        keys.plan(transaction, now)  # and is thrown away
        local.commit(state, lambda transaction: keys.plan(transaction, now))
    local.settle(state, keys.plan, now=now + OVERLAP_S)
    (new,) = trusted_keys(state)
    assert signers(state) == {new}


class _NoWholeTable:
    """A transaction that reads no table as a whole but the cluster's."""

    def __init__(self, state: State) -> None:
        self._transaction = Transaction(state)

    def __getattr__(self, name: str) -> object:
        return getattr(self._transaction, name)

    def scan(self, kind: type[types.Cluster]) -> list[types.Cluster]:
        assert kind is types.Cluster
        return self._transaction.scan(kind)


def test_new_leader_checks_signatures_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint_keys, "_OBJECTS_PER_PASS", 10)
    state, plan = swarm(25), EndpointKeys(may_sign).plan
    dues = [plan(cast("Transaction", _NoWholeTable(state)), local.NOW) for _ in range(3)]
    assert dues == [AGAIN, AGAIN, None]
