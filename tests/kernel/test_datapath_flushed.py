"""Recovery from flushed SAs, including on a host where another program listens for XFRM acquires."""

import socket
import subprocess
import threading

import pytest
from tests.kernel.hosts import NETWORK, TASK_PORT, Host, Lab, desired, task_id, task_ip
from tests.support.timeouts import TIMEOUT_S

from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.netlink.netlink import NETLINK_XFRM

pytestmark = pytest.mark.kernel
_ACQUIRES = 1
"""XFRMNLGRP_ACQUIRE of linux/xfrm.h, as a mask."""


def listener(host: Host) -> socket.socket:
    """Return a socket subscribed to XFRM acquires, as charon, pluto and `ip xfrm monitor` have."""
    sock = host.here(lambda: socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_XFRM))
    sock.bind((0, _ACQUIRES))
    sock.settimeout(10)
    return sock


def test_flush_is_detected_immediately_and_repaired(lab: Lab) -> None:
    one, two = lab.host("w1"), lab.host("w2")
    flushed = threading.Event()
    one.datapath.on_flush = flushed.set
    one.apply(desired(one, two))
    netlink = one.xfrm()
    before = {sa.id for sa, _ in xfrm.list_sas(netlink)}, set(xfrm.list_policies(netlink))
    for what in ("state", "policy"):
        flushed.clear()
        one.here(lambda what=what: subprocess.run(["ip", "xfrm", what, "flush"], check=True))
        assert flushed.wait(TIMEOUT_S), "no notification from the kernel"
    one.run(one.datapath.reconcile())
    assert ({sa.id for sa, _ in xfrm.list_sas(netlink)}, set(xfrm.list_policies(netlink))) == before
    netlink.close()


def test_deleted_sas_are_reinstalled_despite_a_pending_acquire(lab: Lab) -> None:
    one, two = lab.host("w1"), lab.host("w2")
    one.apply(desired(one, two))
    netlink = one.xfrm()
    before = {sa.id for sa, _ in xfrm.list_sas(netlink)}
    with listener(one) as acquires, one.task_socket(task_id(one)) as task:
        netlink.execute(*(xfrm.delete_sa(sa) for sa, _ in xfrm.list_sas(netlink)))
        task.sendto(b"finds no SA", (task_ip(two), TASK_PORT))
        assert acquires.recv(4096)
        report = one.run(one.datapath.reconcile())
    assert report.networks[NETWORK].error == ""
    assert {sa.id for sa, _ in xfrm.list_sas(netlink)} == before
    netlink.close()
