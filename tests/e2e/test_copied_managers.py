"""State directories of managers that were copied or put back, with real daemons: nothing agreed on is lost,
and of two hosts with one identity one counts."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from tests.e2e.island import Host, Island, eventually
from tests.e2e.test_operate_managers import founded, shore

from swarmnet.api.v1 import local_pb2

__all__ = ["shore"]


def trouble(host: Host) -> str:
    return host.daemon().call(lambda local: local.GetInfo, local_pb2.GetInfoRequest()).error


def copy(state: Path, to: Path) -> None:
    """A file that is being written may go meanwhile."""
    shutil.rmtree(to, ignore_errors=True)
    shutil.copytree(state, to, ignore=shutil.ignore_patterns("*.new"))


def networks(host: Host) -> set[str]:
    return {*host.ok("network", "ls", "--format", "{{.Name}}").split()}


def created(host: Host, name: str) -> bool:
    host.create_network(name)
    return True


def test_a_directory_from_a_backup_loses_nothing_that_was_agreed_on(shore: Island, tmp_path: Path) -> None:
    first, second, third = founded(shore, 3)
    third.kill()
    second.kill()
    copy(second.folder / "state", tmp_path / "backup")
    second.start()
    eventually(lambda: created(first, "agreed"))
    second.kill()
    copy(tmp_path / "backup", second.folder / "state")
    first.kill()
    second.start()
    third.start()
    eventually(lambda: first.address in trouble(second))
    assert second.swarmnet("network", "create", "--driver", "overlay", "without-it").status == 1
    first.start()
    eventually(lambda: "agreed" in networks(second))
    assert not trouble(second)
    third.create_network("later")
    assert {"agreed", "later"} <= networks(first)


@pytest.mark.parametrize("goes", ["copy", "original"])
def test_a_copy_beside_its_original_does_not_count(shore: Island, goes: str) -> None:
    first, second, third = founded(shore, 3)
    shore.ip("addr add 10.9.9.99/24 dev shore")
    copied = Host(shore, "manager", shore.folder / "copied", "10.9.9.99")
    copied.run_dir.mkdir(parents=True)
    copy(third.folder / "state", copied.folder / "state")
    shore.hosts.append(copied)
    copied.start()
    eventually(lambda: f"another host, at {third.address}" in trouble(copied))
    assert copied.swarmnet("swarm", "init", "--force-new-cluster").status == 1
    eventually(lambda: f"has a duplicate at {copied.address}" in third.swarmnet("status").out)
    eventually(lambda: "duplicate" in first.ok("events", "--since", "10m", "--until", "0s"))
    first.create_network("meanwhile")
    assert "meanwhile" in networks(third)
    if goes == "copy":
        copied.ok("swarm", "leave", "--force")
        second.kill()  # with the original there is still a majority
        eventually(lambda: created(first, "with-the-original"))
        assert not trouble(third)
    else:
        third.kill()
        eventually(lambda: not trouble(copied))
        second.kill()
        eventually(lambda: created(first, "with-the-copy"))
        assert "with-the-copy" in networks(copied)
