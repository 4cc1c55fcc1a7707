"""Hosts without managers that share networks through ZooKeeper or Consul."""

from pathlib import Path

import pytest
from tests.e2e.store_hosts import STORE, running
from tests.support.waiting import eventually


@pytest.mark.parametrize("kind", ["zk", "consul"])
def test_hosts_communicate_and_repopulate_emptied_store(tmp_path: Path, kind: str) -> None:
    with running(tmp_path, kind) as hosts:
        hosts.ok("h1", "network", "create", "blue")
        pid, web = hosts.process("h1", "web", "blue")
        hosts.finds("h2", "web")

        hosts.kill(STORE)
        assert "cannot reach the cluster store at" in hosts.run("h1", "network", "create", "red").stderr
        hosts.start_store(empty=True)
        eventually(lambda: "blue" in hosts.run("h2", "network", "ls").stdout, "the store is repopulated")
        _, new = hosts.process("h2", "late", "blue")
        assert new != web
        eventually(lambda: hosts.reaches("h1", pid, new), "web reaches the new process")
