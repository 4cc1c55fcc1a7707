"""State directories and backups that released versions wrote (tests/released_state) open and migrate."""

import tarfile
from pathlib import Path

import pytest
from tests.released_state.record import FOLDER, PASSPHRASE, SECRET, has_stateful_services
from tests.support.permissive import trusting_orchestrator
from tests.unit import local_raft as local

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.backup import derive_key, read_header, unseal
from swarmnet.core.compat.version import CURRENT, cluster_version
from swarmnet.core.identity.clients import clients, is_client_accepted
from swarmnet.core.migrations.client_rows import legacy_rows
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import State, Transaction
from swarmnet.host.daemon.directories import claim
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.cluster.cluster_version import VersionMonitor
from swarmnet.manager.migrations.oldest import migrate_some
from swarmnet.manager.orchestrator.allocator import Allocator
from swarmnet.manager.orchestrator.scheduler import Scheduler
from swarmnet.manager.settings import Settings
from swarmnet.manager.transitions.recovery import become_only_manager, revoke_credentials, state_on_disk

CLIENTS = {
    "0.1.0": [],
    "0.2.0": [("client-1", False), ("client-2", False), ("reader", False), ("mallory", True)],
    "0.3.0": [("client-1", False), ("client-2", False), ("reader", False), ("mallory", True)],
    "0.4.0": [("client-1", False), ("client-2", False), ("reader", False), ("mallory", True)],
    "0.5.0": [("client-1", False), ("client-2", False), ("reader", False), ("mallory", True)],
    "0.6.0": [("client-1", False), ("client-2", False), ("reader", False), ("mallory", True)],
    "0.7.0": [("client-1", False), ("client-2", False), ("reader", False), ("mallory", True)],
    "0.8.0": [("client-1", False), ("client-2", False), ("reader", False), ("mallory", True)],
}
"""The names of each release's clients, and whether they were removed. Release 0.1.0 kept no list."""


@pytest.fixture
def recorded(release: str, tmp_path: Path) -> Path:
    with tarfile.open(FOLDER / f"{release}.tar.xz") as archive:
        archive.extraction_filter = lambda member, _: member  # Python 3.11.2 has no `filter` argument
        archive.extractall(tmp_path)
    return tmp_path


def listed_clients(state: State) -> list[types.Client]:
    return clients(Transaction(state), now=0)


def check_contents(state: State, release: str) -> None:
    networks = {each.name: each for each in state.all(types.Network)}
    assert {name: each.encrypted for name, each in networks.items()} == {"private": True, "open": False}
    for scope_id in (GOSSIP_SCOPE, networks["private"].meta.id):
        scope, keys = state.get(types.KeyScope, scope_id), state.get(store.ScopeSecrets, scope_id)
        assert scope is not None
        assert keys is not None
        assert {len(keys.secrets[epoch.number]) for epoch in scope.epochs} == {32}
    services = {each.spec.name: each.meta.id for each in state.all(types.Service)}
    stateful = {"stopped", "running"} if has_stateful_services(release) else set()
    assert services.keys() == {"db", "web", *stateful}
    tasks = {(each.service_id, *each.spec.networks) for each in state.all(types.Task)}
    tasks |= {("", each.interface.network_id) for each in state.all(types.NetworkEndpoint)}
    attached = {(services["web"], networks["open"].meta.id), ("", networks["open"].meta.id)}
    assert tasks == attached | ({(services["running"],)} if stateful else set())
    assert [each.data.decode() for each in state.all(store.SecretData)] == [SECRET]
    assert [each.name for each in state.all(types.Config)] == ["settings"]
    assert [(each.name, each.removed) for each in listed_clients(state)] == CLIENTS[release]


def upgrade_all_nodes(state: State) -> None:
    while local.commit(state, lambda transaction: migrate_some(transaction, local.NOW)):
        pass
    for node_id in state.ids(types.Node):
        local.edit(state, types.Node, node_id, lambda n: setattr(n.capabilities, "cluster_version", CURRENT))
    local.settle(state, VersionMonitor(lambda _: None).plan)
    assert cluster_version(state) == CURRENT
    assert legacy_rows(Transaction(state)) == []


@pytest.mark.parametrize("release", CLIENTS)
def test_state_directory_opens_and_migrates(release: str, recorded: Path) -> None:
    state_dir = recorded / "state"
    claim(state_dir, "swarmnet-manager")
    files = ManagerFiles(state_dir)
    identity = files.load()
    state = state_on_disk(Settings(state_dir, recorded, "", "", "", ""), files.lock.keks()[-1])
    assert identity is not None
    assert state.get(types.Node, identity.node_id) is not None
    check_contents(state, release)
    before = listed_clients(state)

    upgrade_all_nodes(state)
    restarted = new_state()
    restarted.restore(state.freeze()())
    check_contents(restarted, release)
    assert [each.client for each in restarted.all(store.ClientRecord)] == before
    assert [is_client_accepted(restarted, each.id) for each in before] == [
        not each.removed for each in before
    ]


@pytest.mark.parametrize("upgraded", [False, True])
@pytest.mark.parametrize("release", [each for each in CLIENTS if has_stateful_services(each)])
def test_stateful_slots_keep_their_node_beside_an_idle_one(recorded: Path, upgraded: bool) -> None:
    kek = ManagerFiles(recorded / "state").lock.keks()[-1]
    state = state_on_disk(Settings(recorded / "state", recorded, "", "", "", ""), kek)
    (home,) = (each for each in state.all(types.Node) if each.hostname == "w1")
    idle = local.node("idle", 9)
    idle.capabilities.CopyFrom(home.capabilities)
    local.put(state, idle)
    if upgraded:
        upgrade_all_nodes(state)
    services = {each.spec.name: each.meta.id for each in state.all(types.Service)}
    (crashed,) = (each for each in local.tasks(state) if each.service_id == services["running"])

    local.report(state, crashed.meta.id, types.TASK_STATE_FAILED)
    local.edit(state, types.Service, services["stopped"], lambda each: setattr(each.spec, "replicas", 1))
    local.edit(state, types.Service, services["web"], lambda each: setattr(each.spec, "replicas", 2))
    plans = trusting_orchestrator().plan, Allocator().plan, Scheduler().plan
    for delay_s in (60, 120):  # the second pass is after the restart delay
        local.settle(state, *plans, now=crashed.started_at.seconds + delay_s)

    nodes = {(each.service_id, each.slot): each.node_id for each in local.tasks(state)}
    assert nodes[services["web"], 2] == idle.meta.id
    assert nodes[services["stopped"], 1] == nodes[services["running"], 1] == home.meta.id


@pytest.mark.slow
@pytest.mark.parametrize("release", CLIENTS)
def test_backup_restores_and_its_clients_stay_removed_after_migration(release: str, recorded: Path) -> None:
    raw = (recorded / "backup").read_bytes()
    backup = unseal(raw, derive_key(SecretBytes(PASSPHRASE.encode()), read_header(raw).salt))
    state = new_state()
    state.restore(backup.state)
    check_contents(state, release)
    ids = [*(each.id for each in listed_clients(state)), "unlisted"]

    me = types.Node(meta=types.Meta(id="restored"), role=types.ROLE_MANAGER, address="192.0.2.9:2377")
    become_only_manager(state, me, backup.header.created_at.seconds + 60, state.index + 2, revoke_credentials)
    assert not any(is_client_accepted(state, each) for each in ids)
    upgrade_all_nodes(state)
    assert not any(is_client_accepted(state, each) for each in ids)
    assert len(state.ids(store.ClientRecord)) == len(ids)
