"""A host that missed a network's encryption is noticed by the receiver of its plaintext."""

import time
from contextlib import closing
from dataclasses import replace

import pytest
from tests.kernel.hosts import (
    NETWORK,
    PLAIN_PORT,
    TASK_PORT,
    VNI,
    Lab,
    desired,
    exchange,
    silent,
    task_id,
    task_ip,
)
from tests.support.waiting import eventually

from swarmnet.core.network.paths import probe

pytestmark = pytest.mark.kernel


def encrypted_late(host):
    """Return a state with the network encrypted, and with a plain one that shares its former port."""
    state = desired(host)
    (network,) = state.networks
    plain = replace(desired(host, encrypted=False).networks[0], id="p" * 25, index=2, vni=VNI + 1)
    return replace(state, networks=(replace(network, was_plain=True, name="net"), plain))


@pytest.mark.parametrize("version", [4, 6])
def test_sender_of_plaintext_is_named_and_reaches_no_task(tmp_path, version):
    with closing(Lab(tmp_path, version)) as lab:
        host, removed, prober = lab.host("w1"), lab.host("w2"), lab.host("w3")
        removed.apply(desired(removed, host, encrypted=False))
        assert not any(each.error for each in host.apply(encrypted_late(host)).networks.values())

        def read(*since):
            return list(host.run(host.datapath.plaintext_senders(*since)))

        def send():
            probes.sendto(probe.headers(VNI, 3) + bytes(46), (host.address, PLAIN_PORT))
            sender.sendto(b"log", (task_ip(host), TASK_PORT))

        with (
            removed.task_socket(task_id(removed)) as sender,
            host.task_socket(task_id(host)) as receiver,
            prober.underlay_socket(0) as probes,
        ):
            assert read() == []
            began, named = time.monotonic(), [(NETWORK, "net", removed.address)]
            send()
            eventually(lambda: read(began) == named, "the packet is seen")
            assert [read(), read(), read()] == [[], [], []]
            eventually(lambda: send() or read(), "the sender is reported")
            assert read(began) == named
            assert silent(receiver)
            assert host.run(host.datapath.reconcile()).repairs == {}

            host.restart()
            host.apply(encrypted_late(host))
            eventually(lambda: send() or read() == named, "the next worker reports it too")

            # A plain network can take over the VNI at once.
            assert host.apply(desired(host, removed, encrypted=False)).networks[NETWORK].error == ""
            assert exchange(sender, receiver, task_ip(host)) == b"hello back"
            assert read() == []
