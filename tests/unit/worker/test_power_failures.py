"""A worker's files are synced before the operation that changed them returns."""

import os
import random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from tests.support.power import Power, write_tree
from tests.unit.stand_in_manager import StandIn
from tests.unit.worker.test_worker_local import Host

from swarmnet.host.node.identity_files import IdentityFiles, Plain
from swarmnet.host.system.files import sync_folder
from swarmnet.worker.network.ipsec.ledger import Ledger
from swarmnet.worker.network.keys.pair_key_file import PairKeyFile
from swarmnet.worker.orchestrator.process import taskdir, volumes
from swarmnet.worker.orchestrator.shim import shim
from swarmnet.worker.session.addresses import KnownManagers
from swarmnet.worker.swarm_mode.membership_files import MembershipFiles


@pytest.fixture
def power(tmp_path, monkeypatch):
    return Power(tmp_path, monkeypatch)


def test_each_step_of_a_join_and_a_leave_is_synced_before_the_next(tmp_path, power):
    config = Host(tmp_path).config
    power.sync_all()
    files = MembershipFiles(config, managers := KnownManagers(config.state_dir, random.Random(1)))
    files.mark()
    assert power.unsynced() == []
    files.save(config, StandIn().worker(), managers)
    assert power.unsynced() == []
    at_key, at_marker = power.before_removal("node.key"), power.before_removal("leaving")
    files.erase(comes_back=False)
    assert "state/certificates/node.pem" not in at_key[0]
    assert [name for name, content in at_marker[0].items() if content is not None] == ["state/leaving"]


def test_leave_erases_the_keys_that_a_killed_worker_had_not_renamed(tmp_path, monkeypatch):
    def killed(*_):
        raise SystemExit

    config = Host(tmp_path).config
    files = MembershipFiles(config, KnownManagers(config.state_dir, random.Random(1)))
    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", killed)
        for write in (
            files.pair_key.load,
            lambda: IdentityFiles(config.state_dir, Plain()).save(StandIn().worker()),
        ):
            with pytest.raises(SystemExit):
                write()
    files.erase(comes_back=False)
    assert [each.name for each in tmp_path.rglob("*") if each.is_file()] == []


def test_identity_is_intact_whichever_rename_reaches_the_disk_first(tmp_path, monkeypatch):
    files, manager = IdentityFiles(tmp_path / "state", Plain()), StandIn()
    files.save(old := manager.worker())
    (files.folder / "node.key").rename(files.folder / "node.key.next")  # as after an interrupted renewal
    power, disks, replace = Power(tmp_path / "state", monkeypatch), [], os.replace
    power.sync_all()

    def observed(source, target):
        disks.append(power.survivors() | {f"certificates/{target.name}": source.read_bytes()})
        replace(source, target)

    monkeypatch.setattr(os, "replace", observed)
    files.save(new := manager.worker())
    loaded = set()
    for number, disk in enumerate(disks):
        write_tree(tmp_path / str(number), disk)
        loaded.add(IdentityFiles(tmp_path / str(number), Plain()).load().certificate_pem)
    assert loaded == {old.certificate_pem, new.certificate_pem}


def test_key_and_ledger_of_an_older_release_do_not_return(tmp_path, power):
    old = {"datapath/ledger.json": b"{}", "certificates/pair.key": b"k"}
    write_tree(state := tmp_path / "state", {"datapath": None, "certificates": None, **old})
    power.sync_all()
    PairKeyFile(tmp_path / "run", state).load()
    Ledger(tmp_path / "run", state)
    assert power.survivors("state/").keys() == {"state/certificates", "state/datapath", "state/datapath/used"}


@pytest.mark.parametrize("labels", [{}, {"tier": "db"}])
def test_new_volume_is_synced_before_a_task_writes_to_it(tmp_path, power, labels):
    volumes.NamedVolumes(tmp_path / "volumes").make("data", labels)
    assert power.unsynced() == []


def create_task(state_dir, *folders):
    launch = SimpleNamespace(encode=lambda: b"", resolv_conf="", hosts="", hostname="", folders=folders)
    launch.user = os.getuid(), os.getgid()
    (task := taskdir.directory(state_dir, "t" * 25)).create(launch)
    return task


def test_result_of_the_first_task_survives(tmp_path, power, monkeypatch):
    task = create_task(tmp_path)
    with monkeypatch.context() as patch:  # the shim cannot read its spec, and ends the task
        for name in ("_signal.pthread_sigmask", "os.umask", "os.chdir", "os.set_inheritable", "os._exit"):
            patch.setattr(name, lambda *_: None)
        patch.setattr(shim, "Spec", Mock(side_effect=ValueError))
        shim.main(str(task.path), -1, -1)
    power.cut()
    assert task.status().code == shim.NOT_STARTED


def test_volume_that_was_filled_from_an_image_survives(tmp_path, power, monkeypatch):
    monkeypatch.setattr(volumes, "syncfs", power.sync_all)
    write_tree(tmp_path / "image", {"rows": b"content"})
    create_task(tmp_path, volumes.Folder(tmp_path / "volume", "", (tmp_path / "image",)))
    for each in (tmp_path, tmp_path / "volume"):  # names may reach the disk before contents
        sync_folder(each)
    assert power.survivors("volume/") == {"volume/rows": b"content"}
