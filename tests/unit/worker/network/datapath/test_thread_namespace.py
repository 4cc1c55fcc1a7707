"""The data path works in the host's network namespace, whoever calls it first."""

import os

import pytest

from swarmnet.core.network.firewall.dns_capture import Captured
from swarmnet.worker.network.datapath.datapath import Datapath
from swarmnet.worker.network.overlay.namespaces import in_temporary_namespace


@pytest.mark.root
async def test_first_call_from_a_containers_namespace_leaves_the_thread_on_the_host(tmp_path):
    datapath, link = (
        Datapath(tmp_path / "run", tmp_path / "state", egress_subnets=(), offload=False),
        "/proc/thread-self/ns/net",
    )
    with in_temporary_namespace():
        datapath.capture_dns("container", Captured.NONE)
    assert await datapath._run(os.readlink, link) == os.readlink(link)
    await datapath.close()
