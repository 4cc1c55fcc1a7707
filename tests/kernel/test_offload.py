"""ESP offload weakens nothing: nonces at the wrap, counters, the opt-out, and the guards of many networks."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from tests.kernel.hosts import (
    NETWORK,
    PORT,
    TASK_PORT,
    Host,
    Lab,
    desired,
    exchange,
    silent,
    spoofed,
    task_id,
    task_ip,
    vxlan_datagram,
)
from tests.vm.advance import advance_sas

from swarmnet.core.network.datapath.xfrm import DECRYPTED_MARK
from swarmnet.worker.network.datapath.datapath import Datapath
from swarmnet.worker.network.ipsec import offload, xfrm
from swarmnet.worker.network.ipsec.ledger import Count

pytestmark = pytest.mark.kernel
WRAP = 1 << 32
SEGMENTS = 5
both_versions = pytest.mark.parametrize("hosts", [4, 6], indirect=True)


@pytest.fixture
def hosts(tmp_path, request) -> Iterator[tuple[Host, Host]]:
    with closing(Lab(tmp_path, getattr(request, "param", 4))) as lab:
        yield lab.host("w1"), lab.host("w2")


@pytest.fixture(autouse=True, scope="module")
def _esp6_offload_is_loaded():
    """Load the module only in a lab's own kernel, because it endangers a host's other IPsec."""
    if "User Mode Linux" in Path("/proc/cpuinfo").read_text():
        subprocess.run(["modprobe", "esp6_offload"], check=True)


def connect(one, two):
    for a, b in ((one, two), (two, one)):
        assert not a.apply(desired(a, b)).sandboxes


def sh(host, command):
    return host.here(lambda: subprocess.check_output(command, shell=True, text=True))


@contextmanager
def batches(one, two):
    """Yield a function that transfers one batch of TCP segments from the task of `one` to that of `two`."""
    namespace = one.datapath.sandbox_namespace(task_id(one))
    sh(one, f"nsenter --net={namespace} sysctl -w net.ipv4.tcp_min_tso_segs=10")
    with (
        one.task_socket(task_id(one), kind=socket.SOCK_STREAM) as client,
        two.task_socket(task_id(two), kind=socket.SOCK_STREAM) as listener,
    ):
        listener.listen()
        client.connect((task_ip(two), TASK_PORT))
        data = b"secret" * (SEGMENTS * client.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) // 6)
        with listener.accept()[0] as server:

            def send():
                client.sendall(data)
                assert server.recv(len(data), socket.MSG_WAITALL) == data

            yield send


def sa_to(host, receiver):
    with closing(host.xfrm()) as netlink:
        return next(each for each in xfrm.list_sas(netlink) if each[0].destination == receiver.address)


def advance(one, two, number):
    """Move both ends of the live SA from `one` to `two` to a sequence number."""
    for host in (one, two):
        with closing(host.xfrm()) as netlink:
            advance_sas(netlink, two.address, number, sending=host is one)


def nonces(frames, one, two):
    """Return the IVs of the ESP packets from `one` to `two`."""
    at, spi = (34 if one.lab.ip_version == 4 else 54), sa_to(one, two)[0].spi.to_bytes(4)
    return [each[at + 8 : at + 16] for each in frames if each[at : at + 4] == spi]


@both_versions
def test_no_nonce_repeats_across_two_wraps_without_a_worker(hosts):
    """A batch spans the first wrap, and single packets pass the second."""
    one, two = hosts
    connect(one, two)
    assert one.datapath.offload == "active" or one.lab.ip_version == 6
    with (
        batches(one, two) as send,
        one.task_socket(task_id(one)) as a,
        two.task_socket(task_id(two)) as b,
        one.lab.capture(two) as frames,
    ):
        one.run(one.datapath.close())
        one.datapath = one.new_datapath()
        advance(one, two, WRAP - 3)
        send()
        advance(one, two, 2 * WRAP - 3)
        for text in (b"1", b"2", b"3", b"last"):
            a.sendto(text, (task_ip(two), TASK_PORT))
        while b.recv(10) != b"last":
            pass
    sent = nonces(frames, one, two)
    assert len(set(sent)) == len(sent) >= SEGMENTS + 3
    assert not any(b"secret" in each for each in frames)


def test_packets_are_counted_although_the_kernel_counts_batches(hosts):
    one, two = hosts
    connect(one, two)
    with batches(one, two) as send:
        send()
        (network,) = one.run(one.datapath.tunnels())
        assert sa_to(one, two)[1].packets < 2 + SEGMENTS <= network.tunnels[0].outbound.packets


def test_a_rotation_is_requested_long_before_the_wrap(hosts):
    one, two = hosts
    connect(one, two)
    for number, expected in ((WRAP // 2 - 100, False), (WRAP // 2, True)):
        advance(one, two, number)
        assert one.run(one.datapath.reconcile()).networks[NETWORK].exhausted is expected


@pytest.mark.parametrize("state", ["off", "faulty-kernel"])
@pytest.mark.parametrize("is_built", [False, True])
def test_no_batch_reaches_a_loaded_module_that_must_not_be_used(hosts, monkeypatch, state, is_built):
    one, two = hosts
    if is_built:
        connect(one, two)
    if state == "faulty-kernel":
        monkeypatch.setattr(offload, "send_across_wrap", lambda _: offload.Batches.FAULTY)
    one.run(one.datapath.close())
    root = one.lab.directory / one.name
    one.datapath = Datapath(root / "run", root / "state", offload=state != "off")
    one.start().apply(replace(desired(one, two), **{} if is_built else {"networks": (), "sandboxes": ()}))
    connect(one, two)
    with batches(one, two) as send:
        send()
    _, use = sa_to(one, two)
    assert (one.datapath.offload, use.packets) == (state, use.count.sent)


def test_the_kernel_test_sends_a_batch():
    assert offload.send_across_wrap(4) is offload.Batches.CORRECT


@pytest.mark.parametrize(
    ("sent", "nonce", "verdict"),
    [
        pytest.param(WRAP + 1, lambda n: n, "CORRECT", id="no fault"),
        pytest.param(WRAP + 1, lambda n: n + WRAP * (n == WRAP - 1), "CORRECT", id="one early carry"),
        pytest.param(WRAP + 1, lambda n: n | WRAP, "FAULTY", id="early carry of the batch"),
        pytest.param(WRAP + 1, lambda n: n + 1, "FAULTY", id="the next packet's nonce"),
        pytest.param(1, lambda n: n, "FAULTY", id="no carry in the SA"),
    ],
)
def test_the_known_faults_of_kernels_are_recognised(sent, nonce, verdict):
    packets = [(n % WRAP, nonce(n) ^ 0x1234_5678_9ABC) for n in range(WRAP - 3, WRAP + 2)]
    assert offload.classify(xfrm.SaUse(5, 0, 0, 0, 0, count=Count(sent)), packets).name == verdict


def test_a_packet_that_4000_others_overtook_is_delivered_once(hosts):
    one, two = hosts
    connect(one, two)
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        with one.lab.capture(two) as frames:
            exchange(a, b, task_ip(two))
        late = next(each for each in frames if each[23] == 50)
        advance(one, two, 4001)  # this also clears the window
        for is_dropped in (False, True):
            one.lab.replay(late, two)
            assert silent(b) is is_dropped


def test_the_shortcut_past_many_guards_serves_only_decrypted_packets(hosts):
    one, two = hosts
    for a, b in (hosts, hosts[::-1]):
        (first,) = (wanted := desired(a, b)).networks
        more = (replace(first, id=f"n{n}", index=n, port=PORT + n, peers=()) for n in range(2, 7))
        a.apply(replace(wanted, networks=(first, *more)))
    assert not two.run(two.datapath.reconcile()).repairs
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        guard = f"src 0.0.0.0/0 dst 0.0.0.0/0 proto udp dport {PORT} dir in"
        sh(two, f"ip xfrm policy update {guard} priority 1000 action block")
        assert exchange(a, b, task_ip(two)) == b"hello back"  # so the search ended before the guard
        sh(two, f"ip xfrm policy delete {guard}; nft flush ruleset; iptables-legacy -F")
        forged = spoofed(one, two, PORT, vxlan_datagram(task_ip(one), task_ip(two)))
        one.lab.replay(forged, two)
        assert b.recv(100) == b"forged"  # the control
        sh(two, f"iptables-legacy -t mangle -A INPUT -j MARK --set-mark {DECRYPTED_MARK}")
        one.lab.replay(forged, two)
        assert silent(b)
    two.apply(desired(two, one))
    assert "mark" not in sh(two, "ip xfrm policy")
