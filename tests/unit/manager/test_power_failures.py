"""A manager's files are synced before the operation that changed them returns."""

import pytest
from tests.support.power import Power, write_tree
from tests.unit.manager.daemons import hosts
from tests.unit.stand_in_manager import StandIn

from swarmnet.core.secret import SecretBytes
from swarmnet.host.daemon.directories import claim, prepare, set_format
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.transitions.role_change import RoleChange, RoleChangeFile


@pytest.fixture
def power(tmp_path, monkeypatch):
    return Power(tmp_path, monkeypatch)


@pytest.mark.slow
async def test_new_swarm_survives_a_power_failure(tmp_path, monkeypatch):
    async with hosts(tmp_path) as (host, _):
        power = Power(host.state_dir, monkeypatch)
        key = await host.create_swarm(autolock=True)
        files = power.survivors()
        await host.stop()
        host.state_dir.rename(tmp_path / "unsynced")
        write_tree(host.state_dir, files)
        await host.start()
        await host.daemon.unlock(key)
        assert await host.has_swarm()


def test_each_change_of_the_state_directory_is_synced_when_it_returns(tmp_path, power):
    state = tmp_path / "swarmnet/manager"
    files, role = ManagerFiles(state), RoleChangeFile(state)
    changes = {
        "directory": lambda: prepare(state, "state", 0o700, "manager"),
        "release": lambda: claim(state, "manager"),
        "format": lambda: set_format(state, 2),
        "identity": lambda: files.save(StandIn().mine),
        "autolock": lambda: files.lock.add_key(1, SecretBytes(b"u" * 32)),
        "reseal": files.reseal,
        "old kek": files.lock.forget_old,
        "role change": lambda: role.save(RoleChange(CallerRole.WORKER, (), None)),
        "its end": role.erase,
        "leave": files.erase,
        "next join": files.begin,
    }
    for name, change in changes.items():
        change()
        assert power.unsynced() == [], name


def test_marker_covers_the_whole_erasure(tmp_path, power):
    (files := ManagerFiles(tmp_path)).save(StandIn().mine)
    first, last = power.before_removal("node.pem"), power.before_removal("erasing")
    files.erase()
    assert "erasing" in first[0]
    assert last == [{"erasing": b""}]


def test_demotion_erases_raft_durably_before_it_unlocks_the_kek(tmp_path, power, monkeypatch):
    (files := ManagerFiles(tmp_path)).lock.make(1, SecretBytes(b"u" * 32))
    write_tree(tmp_path / "raft", {"data.keys": b"keys"})
    power.sync_all()
    at_unlock = []
    monkeypatch.setattr(files.lock, "add_key", lambda *_: at_unlock.append(power.survivors("raft")))
    files.forget_swarm()
    assert at_unlock == [{}]
