"""Managers whose state directory was copied or restored from an old copy.

No committed write is lost, and only one of two hosts with the same identity takes part in Raft.
"""

import shutil
from pathlib import Path

import pytest
from tests.e2e.sites import Host, Site, eventually
from tests.e2e.test_operate_managers import site, start_swarm

from swarmnet.api.v1 import local_pb2

__all__ = ["site"]


def daemon_error(host: Host) -> str:
    return host.daemon().call(lambda local: local.GetInfo, local_pb2.GetInfoRequest()).error


def copy(state: Path, to: Path) -> None:
    """Copy a state directory, skipping temporary files, which may disappear during the copy."""
    shutil.rmtree(to, ignore_errors=True)
    shutil.copytree(state, to, ignore=shutil.ignore_patterns("*.new"))


def networks(host: Host) -> set[str]:
    return {*host.ok("network", "ls", "--format", "{{.Name}}").split()}


def created(host: Host, name: str) -> bool:
    host.create_network(name)
    return True


def test_manager_restored_from_old_directory_loses_no_committed_write(site: Site, tmp_path: Path) -> None:
    first, second, third = start_swarm(site, 3)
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
    eventually(lambda: first.address in daemon_error(second))
    assert second.swarmnet("network", "create", "--driver", "overlay", "without-it").status == 1
    first.start()
    eventually(lambda: "agreed" in networks(second))
    assert not daemon_error(second)
    third.create_network("later")
    assert {"agreed", "later"} <= networks(first)


@pytest.mark.parametrize("removed", ["copy", "original"])
def test_duplicate_manager_is_excluded_while_original_runs(site: Site, removed: str) -> None:
    first, second, third = start_swarm(site, 3)
    site.ip("addr add 10.9.9.99/24 dev br0")
    copied = Host(site, "manager", site.folder / "copied", "10.9.9.99")
    copied.run_dir.mkdir(parents=True)
    copy(third.folder / "state", copied.folder / "state")
    site.hosts.append(copied)
    copied.start()
    eventually(lambda: f"another host, at {third.address}" in daemon_error(copied))
    assert copied.swarmnet("swarm", "init", "--force-new-cluster").status == 1
    eventually(lambda: f"has a duplicate at {copied.address}" in third.swarmnet("status").out)
    eventually(lambda: "duplicate" in first.ok("events", "--since", "10m", "--until", "0s"))
    first.create_network("meanwhile")
    assert "meanwhile" in networks(third)
    if removed == "copy":
        copied.ok("swarm", "leave", "--force")
        second.kill()  # the original still completes a quorum
        eventually(lambda: created(first, "with-the-original"))
        assert not daemon_error(third)
    else:
        third.kill()
        eventually(lambda: not daemon_error(copied))
        second.kill()
        eventually(lambda: created(first, "with-the-copy"))
        assert "with-the-copy" in networks(copied)
