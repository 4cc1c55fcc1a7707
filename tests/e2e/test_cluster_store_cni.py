"""The CNI plugin on a network of a cluster store. tests/runtimes/test_store_mode.py has the faults."""

from pathlib import Path

from tests.e2e.cni import Box, configure, hide_result_cache
from tests.e2e.store_hosts import running
from tests.support.waiting import eventually


def test_containers_find_each_other_and_keep_their_addresses(tmp_path: Path) -> None:
    with running(tmp_path) as hosts:
        hosts.ok("h1", "network", "create", "--subnet", "10.7.0.0/24", "blue")
        configure(hosts.lab, "blue")
        hide_result_cache(hosts.lab, "h1", "h2")
        client = Box(hosts.lab, "h1", "client", "blue").add()
        server = Box(hosts.lab, "h2", "server", "blue", capabilities={"ips": ["10.7.0.77/24"]}).add("www")
        eventually(lambda: client.resolve("www") == ["10.7.0.77"], "the alias resolves on another host")
        eventually(lambda: client.pings("10.7.0.77"), "the containers reach each other")
        assert not server.cnitool("check").stderr
        rival = Box(hosts.lab, "h1", "rival", "blue", capabilities=server.capabilities)
        assert "already in use on network blue, by server on host h2" in rival.cnitool("add").stderr

        address = client.address
        eventually(lambda: server.resolve("client") == [address], "the name resolves")
        client.delete()
        eventually(lambda: not server.resolve("client"), "a stopped container has no name")
        assert client.add().address == address
        eventually(lambda: server.resolve("client") == [address], "the name returns")

        for each in (client, server):
            each.delete()
        hosts.ok("h1", "network", "rm", "blue")
