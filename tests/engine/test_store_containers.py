"""`docker run --network` on a network of a cluster store. test_cluster_store.py has the faults."""

import pytest
from tests.engine.store_host import running
from tests.support.waiting import eventually


def test_container_has_names_a_fixed_address_and_a_port_also_after_a_restart(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    with running(tmp_path_factory) as host:
        client = host.client
        host.serve("web", "--network blue --network-alias www --ip 10.7.0.77 -p 8080:8000")
        for command in ("start web", "restart web"):
            host.docker(command)
            for name in ("web", "www"):
                assert client.wait_until_served(name, "web") == "10.7.0.77"
            assert client.wait_until_served("web", "web", "aaaa").startswith("fd00:7::")
            eventually(lambda: host.reaches("web", "client"), "the container reaches the other host by name")
            host.wait_until_published(8080, "web")
        assert client.attached()["web"]["IPv4Address"] == "10.7.0.77/24"
        host.docker("rm -f web")
        client.wait_until_unknown("www")
