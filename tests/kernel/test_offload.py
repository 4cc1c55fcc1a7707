"""ESP offload: no batches by default, and with the option, nonces at the wrap, counters and guards."""

import socket
import struct
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.kernel.hosts import (
    CURRENT,
    NETWORK,
    PORT,
    PREPARED,
    RETIRED,
    SWITCHED,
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
from tests.support.waiting import eventually
from tests.vm.advance import advance_sas

from swarmnet.cli.doctor import offload as doctor
from swarmnet.core.network.datapath.xfrm import DECRYPTED_MARK, Sa
from swarmnet.worker.network.ipsec import offload, xfrm
from swarmnet.worker.network.ipsec.ipsec import Ipsec

pytestmark = pytest.mark.kernel
WRAP = 1 << 32
SEGMENTS = 5
MODULES = {4: "esp4_offload", 6: "esp6_offload"}
IS_OWN_KERNEL = "User Mode Linux" in Path("/proc/cpuinfo").read_text()
both_versions = pytest.mark.parametrize("lab", [4, 6], indirect=True)


def loaded_modules():
    return {name for name in MODULES.values() if Path("/sys/module", name).exists()}


def load_module(version):
    """Load the module, as another program would. esp6_offload endangers a real host's other IPsec."""
    if IS_OWN_KERNEL or version == 4:
        subprocess.run(["modprobe", MODULES[version]], check=True)


@pytest.fixture(autouse=True)
def _modules_are_unloaded():
    """Leave a lab's own kernel without the modules, for which the last test's SAs must be gone."""
    yield
    if IS_OWN_KERNEL and (names := loaded_modules()):
        unload = ["modprobe", "-r", *names]
        eventually(
            lambda: not subprocess.run(unload, capture_output=True, check=False).returncode, "unloaded"
        )


@pytest.fixture
def lab(tmp_path, request) -> Iterator[Lab]:
    with closing(Lab(tmp_path, getattr(request, "param", 4))) as lab:
        yield lab


@pytest.fixture
def default_hosts(lab) -> tuple[Host, Host]:
    return lab.host("w1"), lab.host("w2")


@pytest.fixture
def hosts(lab) -> tuple[Host, Host]:
    """Return two hosts with --esp-offload."""
    lab.offload = True
    if lab.ip_version == 6:
        load_module(6)
    return lab.host("w1"), lab.host("w2")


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
        for each in (client, listener):  # a reset frees the port for the next connection
            each.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        listener.listen()
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1000)  # leaves room for a mirror's tunnel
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


def sends_batches(one, two):
    """Transfer a batch, and report whether it reached the offload module, which counts it as one packet."""

    def uncounted():
        with closing(one.xfrm()) as netlink:
            uses = [use for _, use in xfrm.list_sas(netlink) if use.count.sent]
        return sum(use.count.sent - use.packets for use in uses)

    before = uncounted()
    with batches(one, two) as send:
        send()
    return uncounted() != before


TUNNEL = "ip link add mirror up type {} remote 10.133.0.3 local 10.133.0.1 key 1; "
MIRRED = (
    "tc qdisc add dev eth0 clsact; tc filter add dev eth0 egress protocol ip "
    "u32 match ip protocol 50 0xff match ip dst 10.133.0.2 action mirred egress mirror dev mirror"
)
MIRRORS = {
    "TEE": "iptables-legacy -t mangle -A POSTROUTING -p esp -j TEE --gateway 10.133.0.3",
    "mirred to a NIC": MIRRED,
    "mirred to GRE": TUNNEL.format("gre") + MIRRED,
    "mirred to GRETAP": TUNNEL.format("gretap") + MIRRED,
}
"""Commands that copy w1's ESP to a third host. user-mode-linux has no `nft dup`, so tests/vm covers it."""


def mirror(one, kind):
    """Copy the ESP of `one` to a new host, and return that host."""
    monitor = one.lab.bare("monitor")
    if kind == "mirred to a NIC":
        cable = one.lab.namespaces.path("underlay")
        sh(one, f"ip link add mirror up type veth peer name cable netns {cable}")
        sh(one, f"nsenter --net={cable} ip link set cable up")
        monitor = SimpleNamespace(name="cable")
    sh(one, f"busybox ping -c 1 10.133.0.3; {MIRRORS[kind]}")
    return monitor


def mirrored_transfer(one, two, kind):
    """Return the frames that reach the peer and the monitor while `one` sends batches and single packets."""
    monitor = mirror(one, kind)
    with (
        batches(one, two) as send,
        one.task_socket(task_id(one)) as a,
        one.lab.capture(two) as originals,
        one.lab.capture(monitor) as copies,
    ):
        for _ in range(3):
            a.sendto(b"secret", (task_ip(two), TASK_PORT))
            send()
    return originals, copies


def contents_by_nonce(frames, one, two):
    """Return the starts of the ciphertexts from `one` to `two` for each IV, at any depth of encapsulation."""
    found, spi = defaultdict(set), sa_to(one, two)[0].spi.to_bytes(4)
    for frame in frames:
        if esp := frame.partition(socket.inet_aton(two.address) + spi)[2]:
            found[esp[4:12]].add(esp[12:200])
    return found


@pytest.mark.parametrize("kind", MIRRORS)
@pytest.mark.parametrize("is_loaded", [False, True], ids=["no module", "module loaded"])
def test_mirrored_traffic_repeats_no_nonce_and_is_encrypted(default_hosts, is_loaded, kind):
    one, two = default_hosts
    if is_loaded:
        load_module(4)
    connect(one, two)
    originals, copies = mirrored_transfer(one, two, kind)
    assert not any(b"secret" in each for each in (*originals, *copies))
    assert len(contents_by_nonce(copies, one, two)) >= 3 * SEGMENTS
    assert set(map(len, contents_by_nonce((*originals, *copies), one, two).values())) == {1}


@pytest.mark.parametrize("kind", MIRRORS)
def test_doctor_warns_about_a_mirror_with_the_option(hosts, kind):
    one, two = hosts
    connect(one, two)

    def states():
        return one.here(lambda: [each.state for each in doctor.findings(one.datapath.offload)])

    assert states() == ["ok"]
    mirror(one, kind)
    assert states() == ["warning"]


@both_versions
def test_the_default_loads_no_module(lab):
    before = loaded_modules()
    one, two = lab.host("w1"), lab.host("w2")
    connect(one, two)
    assert not sends_batches(one, two)
    for a, b in ((one, two), (two, one)):
        a.apply(replace(desired(a, b, live=RETIRED), encap=True))
    assert not sends_batches(one, two)
    assert (one.datapath.offload, loaded_modules()) == ("off", before)


@both_versions
@pytest.mark.parametrize("key", ["first", "next", "replaced"])
def test_no_batch_reaches_a_module_that_is_loaded_just_before_an_sa(default_hosts, monkeypatch, key):
    """The worker has looked for the module. A replaced SA sends at once, because its policy exists."""
    one, two = default_hosts
    execute, batched = Ipsec._execute, []
    rekeyed = (replace(CURRENT[0], secret=replace(RETIRED[0].secret, epoch=1)),)

    def load_first(self, items, *arguments, **options):
        items = list(items)
        if is_sa := any(isinstance(each, Sa) for each in items):
            load_module(one.lab.ip_version)
        yield from execute(self, items, *arguments, **options)
        if is_sa and key == "replaced":
            batched.append(sends_batches(one, two))

    if key != "first":
        connect(one, two)
    two.apply(desired(two, one, live=PREPARED))
    if key == "replaced":
        two.apply(desired(two, one, live=rekeyed))
    monkeypatch.setattr(Ipsec, "_execute", load_first)
    one.apply(desired(one, two, live={"first": CURRENT, "next": SWITCHED, "replaced": rekeyed}[key]))
    assert not any((*batched, sends_batches(one, two)))


def test_no_batch_reaches_a_module_that_is_built_into_the_kernel(default_hosts, monkeypatch):
    one, two = default_hosts
    load_module(4)
    monkeypatch.setattr(offload, "_is_loaded", lambda _: False)
    connect(one, two)
    assert not sends_batches(one, two)


def test_a_restart_without_the_option_stops_batches_before_any_assignment(hosts):
    """The SAs stay, so the connection loses nothing."""
    one, two = hosts
    connect(one, two)
    assert sends_batches(one, two)
    one.lab.offload = False
    one.restart()
    assert not sends_batches(one, two)
    before = sa_to(one, two)[1]
    connect(one, two)
    assert not one.run(one.datapath.reconcile()).repairs
    assert sa_to(one, two)[1].packets >= before.packets > 0
    assert not sends_batches(one, two)
    assert "4294967295" not in sh(one, "iptables-legacy-save")
    one.lab.offload = True
    one.restart()
    connect(one, two)
    assert sends_batches(one, two)


def test_repair_restores_the_splitting_of_batches(default_hosts):
    one, two = default_hosts
    load_module(4)
    connect(one, two)
    assert not one.run(one.datapath.reconcile()).repairs
    sh(one, f"nsenter --net={one.datapath.network_namespace(NETWORK)} ip link set vx0 gso_max_segs 100")
    assert sends_batches(one, two)
    assert one.run(one.datapath.reconcile()).repairs
    assert not sends_batches(one, two)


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


@pytest.mark.parametrize("is_built", [False, True])
def test_no_batch_reaches_a_faulty_module(hosts, monkeypatch, is_built):
    one, two = hosts
    if is_built:
        connect(one, two)
    monkeypatch.setattr(offload, "send_across_wrap", lambda _: offload.Batches.FAULTY)
    one.restart()
    connect(one, two)
    assert (one.datapath.offload, sends_batches(one, two)) == ("faulty-kernel", False)


def test_the_kernel_test_sends_a_batch():
    load_module(4)
    assert offload.send_across_wrap(4) is offload.Batches.CORRECT


def test_a_packet_that_4000_others_overtook_is_delivered_once(default_hosts):
    one, two = default_hosts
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
