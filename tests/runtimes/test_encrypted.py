"""Containers on an encrypted network through key rotations."""

import re
import subprocess
from pathlib import Path

import pytest
from tests.e2e.cni import Box, configure, hide_result_cache, sh
from tests.e2e.labs import Swarm
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.core.network.leases import RETAIN_S
from swarmnet.lab import running

pytestmark = [pytest.mark.runtimes, pytest.mark.kernel, pytest.mark.timeout(900)]


def test_rotation_loses_no_packet_and_keys_leave_after_the_last_container(tmp_path: Path) -> None:
    with running(managers=1, workers=2, logs=tmp_path) as lab:
        swarm = Swarm(lab)
        swarm.shorten_retire_grace()
        swarm.ask("network create --attachable --opt encrypted secret")
        configure(lab, "secret")
        hide_result_cache(lab, "w1", "w2")

        def spis() -> set[str]:
            return set(re.findall(r"spi (\w+)", sh(lab, "w1", "ip xfrm state list nokeys")))

        server = Box(lab, "w2", "server", "secret").add()
        assert not spis()
        client = Box(lab, "w1", "client", "secret").add()
        eventually(lambda: client.pings(server.address), "the containers reach each other")
        before = spis()
        assert before
        script = f"echo $$; exec ping -i 0.02 {server.address}"
        with lab.popen(
            "w1", ["sh", "-c", script], namespace=client.path, stdout=subprocess.PIPE, text=True
        ) as ping:
            assert ping.stdout is not None
            pid = int(ping.stdout.readline())
            try:
                swarm.ask("key rotate --network secret")
                eventually(lambda: spis().isdisjoint(before), "the old SAs are gone")
                assert client.pings(server.address)
            finally:
                sh(lab, "w1", f"kill -INT {pid}")
            output = ping.stdout.read()
        answered = set(map(int, re.findall(r"icmp_seq=(\d+) ttl", output)))
        sent = int(re.findall(r"(\d+) packets transmitted", output)[0])
        assert sent > 2
        assert answered >= set(range(1, sent))  # the last request may have been under way
        swarm.ask("encryption verify secret")
        client.delete()
        eventually(lambda: not spis(), "w1 has no keys once the lease expires", RETAIN_S + TIMEOUT_S)
