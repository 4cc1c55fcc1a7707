"""Encrypted networks on a kernel with ESP: wire format, inbound filtering, key rotation and restarts."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

import pytest
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from structlog.testing import capture_logs
from tests.attack.packets import ESP, Seal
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
    epoch,
    esp_count,
    exchange,
    silent,
    spoofed,
    task_id,
    task_ip,
    udp_ports,
    vxlan_datagram,
)

from swarmnet.cli.lab.demo.wire import ipv4, udp
from swarmnet.core.network.datapath.desired import Desired
from swarmnet.core.network.datapath.layout import Layout, layout
from swarmnet.core.network.datapath.mtu import Framing
from swarmnet.core.network.datapath.plan import Step, plan
from swarmnet.core.network.datapath.xfrm import peer_policy
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.keys.derivation import Derivation, esp_key, spi
from swarmnet.core.network.keys.epochs import Epoch, Role
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.datapath import writer
from swarmnet.worker.network.datapath.datapath import Capability
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.report import NetworkReport

pytestmark = pytest.mark.kernel
Pair = tuple[Host, Host]


@pytest.fixture
def pair(lab: Lab) -> Pair:
    """Two hosts with one task each on an encrypted network."""
    hosts = lab.host("w1"), lab.host("w2")
    for host, other in (hosts, hosts[::-1]):
        assert host.capability == Capability(esp=True)
        report = host.apply(desired(host, other))
        assert report.sandboxes == {}
        assert report.networks[NETWORK] == NetworkReport(installed=(1,), sending=1)
    return hosts


@pytest.fixture
def tasks(pair: Pair) -> Iterator[tuple[socket.socket, socket.socket]]:
    """A socket in each of the two tasks."""
    with pair[0].task_socket(task_id(pair[0])) as a, pair[1].task_socket(task_id(pair[1])) as b:
        yield a, b


Tasks = tuple[socket.socket, socket.socket]


def drop_peer_policy(host: Host, other: Host) -> None:
    wanted = desired(host, other)
    policy = peer_policy(wanted, wanted.networks[0], wanted.networks[0].peers[0])
    assert policy is not None
    netlink = host.xfrm()
    netlink.execute(xfrm.delete_policy(policy))
    netlink.close()


def drop_all_xfrm(host: Host) -> None:
    """Delete our policies and SAs, as `ip xfrm policy flush; ip xfrm state flush` would."""
    netlink = host.xfrm()
    netlink.execute(*(xfrm.delete_policy(each) for each in xfrm.list_policies(netlink)))
    netlink.execute(*(xfrm.delete_sa(sa) for sa, _ in xfrm.list_sas(netlink)))
    netlink.close()


def statistic(host: Host, name: str) -> int:
    return host.run(host.datapath.counters())[name]


def test_task_traffic_is_esp_on_the_wire(lab: Lab, pair: Pair, tasks: Tasks) -> None:
    one, two = pair
    with lab.capture(one) as frames:
        assert exchange(*tasks, task_ip(two)) == b"hello back"
    assert esp_count(frames) == 2
    assert udp_ports(frames) == set()
    assert not any(b"hello" in frame for frame in frames)


def decrypt(packet: bytes, key: SecretBytes) -> bytes:
    """Decrypt an IPv4 ESP frame whose sequence number is below 2^32. Return b"" if the key is wrong."""
    esp, secret = packet[34:], key.reveal()
    nonce, context = secret[32:] + esp[8:16], esp[:4] + bytes(4) + esp[4:8]
    with suppress(InvalidTag):
        return AESGCM(secret[:32]).decrypt(nonce, esp[16:], context)
    return b""


def forged(sender: Host, to: Host, key: SecretBytes, number: int) -> bytes:
    """Return an ESP frame with a forged task datagram, under the SPI of `sender` and the given key."""
    text = udp(PORT, vxlan_datagram(task_ip(sender), task_ip(to)))
    esp = Seal(spi(1, sender.number, 1), key).esp(number, text)
    macs = bytes.fromhex((mac_of(to.address) + mac_of(sender.address)).replace(":", ""))
    return macs + b"\x08\x00" + ipv4(sender.address, to.address, ESP, esp)


def test_third_member_can_neither_read_nor_forge_traffic_between_two(lab: Lab) -> None:
    """The third member has the epoch secret, its own pair key, and the public keys of the other two."""
    one, two = pair = lab.host("w1"), lab.host("w2")
    keys = [PairKey(SecretBytes(bytes([seed]) * 32)) for seed in (1, 2, 3)]
    secret = replace(CURRENT[0].secret, derivation=Derivation.PAIRS)
    for (host, other), mine, theirs in zip((pair, pair[::-1]), keys, keys[1::-1], strict=False):
        wanted = desired(host, other, live=(Epoch(secret, Role.CURRENT),))
        (network,) = wanted.networks
        peers = (replace(network.peers[0], pair_key=theirs.public),)
        wanted = replace(wanted, networks=(replace(network, peers=peers),), pair_key=mine)
        assert host.apply(wanted).sandboxes == {}
    derived = [None, *(keys[2].secret_with(each.public) for each in keys[:2])]
    real = esp_key(secret, "w1", "w2", keys[0].secret_with(keys[1].public))
    with one.task_socket(task_id(one)) as a, two.task_socket(task_id(two)) as b:
        with lab.capture(one) as frames:
            assert exchange(a, b, task_ip(two)) == b"hello back"
        sent = next(frame for frame in frames if esp_count([frame]))
        assert [decrypt(sent, esp_key(secret, "w1", "w2", each)) for each in derived] == [b""] * 3
        assert b"hello" in decrypt(sent, real)
        for pair_secret in derived:
            lab.replay(forged(one, two, esp_key(secret, "w1", "w2", pair_secret), 100), two)
        assert silent(b)
        assert statistic(two, "esp_not_authentic") == 3
        lab.replay(forged(one, two, real, 100), two)
        assert b.recv(100) == b"forged"


def test_a_replayed_packet_is_not_delivered(lab: Lab, pair: Pair, tasks: Tasks) -> None:
    one, two = pair
    with lab.capture(one) as frames:
        tasks[0].sendto(b"once", (task_ip(two), TASK_PORT))
        assert tasks[1].recv(100) == b"once"
    (frame,) = [each for each in frames if esp_count([each])]
    for _ in range(5):
        lab.replay(frame, two)
    assert silent(tasks[1])
    assert statistic(two, "XfrmInStateSeqError") == 5
    assert statistic(two, "esp_replayed") == 5


def test_largest_task_packet_fits_in_one_underlay_packet(lab: Lab, pair: Pair, tasks: Tasks) -> None:
    one, two = pair
    largest = bytes(Framing(4, encrypted=True).fitting_mtu(1500) - 28)
    exchange(*tasks, task_ip(two))
    with lab.capture(one) as frames:
        tasks[0].sendto(largest, (task_ip(two), TASK_PORT))
        assert len(tasks[1].recv(2000)) == len(largest)
    assert [len(frame) for frame in frames if frame[12:14] == b"\x08\x00"] == [14 + 1500]


def test_tcp_stream_arrives_intact(pair: Pair) -> None:
    one, two = pair
    sent = bytes(range(256)) * 8192
    with two.task_socket(task_id(two), kind=socket.SOCK_STREAM) as listener:
        listener.listen()
        with one.task_socket(task_id(one), kind=socket.SOCK_STREAM) as client:
            client.connect((task_ip(two), TASK_PORT))
            server, _ = listener.accept()
            with server:
                sender = threading.Thread(target=client.sendall, args=(sent,))
                sender.start()
                received = server.recv(len(sent), socket.MSG_WAITALL)
                sender.join()
    assert received == sent


def test_an_injected_plaintext_packet_is_dropped_and_counted(lab: Lab, pair: Pair, tasks: Tasks) -> None:
    one, two = pair
    for _ in range(20):
        lab.replay(spoofed(two, one, PORT, vxlan_datagram(task_ip(two), task_ip(one))), one)
    assert silent(tasks[0])
    assert exchange(*tasks, task_ip(two)) == b"hello back"


def test_xfrm_alone_blocks_plaintext_in_both_directions(lab: Lab, pair: Pair, tasks: Tasks) -> None:
    """The firewall guard is removed."""
    one, two = pair
    for host in pair:
        guard = host.datapath._guard
        assert guard is not None
        host.run(guard.remove())
    for _ in range(20):
        lab.replay(spoofed(two, one, PORT, vxlan_datagram(task_ip(two), task_ip(one))), one)
    assert silent(tasks[0])
    assert statistic(one, "XfrmInTmplMismatch") == 20
    drop_peer_policy(one, two)
    with lab.capture(one) as frames:
        tasks[0].sendto(b"secret", (task_ip(two), TASK_PORT))
        assert silent(tasks[1])
    assert (udp_ports(frames), esp_count(frames)) == (set(), 0)
    assert statistic(one, "XfrmOutPolBlock") >= 1


def test_firewall_alone_blocks_plaintext_in_both_directions(lab: Lab, pair: Pair, tasks: Tasks) -> None:
    """XFRM is flushed. As a control, plaintext passes once the firewall guard is removed too."""
    one, two = pair
    for host in pair:
        drop_all_xfrm(host)
    forged = spoofed(two, one, PORT, vxlan_datagram(task_ip(two), task_ip(one)))
    with lab.capture(one) as frames:
        lab.replay(forged, one)
        assert silent(tasks[0])
        tasks[0].sendto(b"secret", (task_ip(two), TASK_PORT))
        assert silent(tasks[1])
    assert [frame for frame in frames if frame[26:30] == bytes([10, 133, 0, 1]) and frame[23] == 17] == []
    for host in pair:
        guard = host.datapath._guard
        assert guard is not None
        host.run(guard.remove())
    lab.replay(forged, one)
    assert tasks[0].recv(100) == b"forged"
    tasks[0].sendto(b"plaintext", (task_ip(two), TASK_PORT))
    assert tasks[1].recv(100) == b"plaintext"


def test_no_plaintext_passes_whichever_step_is_omitted(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each step is omitted in turn, as if it had been undone manually. With all steps, ESP is sent."""
    one, two = lab.host("w1"), lab.host("w2")
    two.apply(desired(two, one))
    state = desired(one, two)
    forged = spoofed(two, one, PORT, vxlan_datagram(task_ip(two), task_ip(one)))
    left_out: list[Step | None] = []

    def shortened(wanted: Layout, actual: Layout) -> list[Step]:
        return [each for each in plan(wanted, actual) if each not in left_out]

    monkeypatch.setattr(writer, "plan", shortened)
    for missing in (None, *plan(layout(state, 1500), Layout())):
        left_out[:] = [missing]
        one.apply(state)
        with lab.capture(one) as frames, ExitStack() as stack:
            if one.datapath.sandbox_namespace(task_id(one)).exists():
                task = stack.enter_context(one.task_socket(task_id(one)))
                with suppress(OSError):  # the task has no interface
                    task.sendto(b"secret", (task_ip(two), TASK_PORT))
                lab.replay(forged, one)
                assert silent(task, 0.05), missing
        assert not any(b"secret" in frame for frame in frames), missing
        assert missing is not None or esp_count(frames) > 0
        left_out.clear()
        one.apply(replace(state, networks=(), sandboxes=()))


def test_peer_sa_carries_only_its_own_network(lab: Lab, pair: Pair) -> None:
    """A peer that encrypts other traffic with the network's key does not get past the selector of the SA."""
    one, two = pair
    sent = layout(desired(two, one), 1500)
    policy = next(each for each in sent.policies.values() if not each.guard)
    sa = next(each for each in sent.sas.values() if each.outbound)
    netlink = two.xfrm()
    netlink.execute(xfrm.delete_sa(sa), xfrm.new_sa(replace(sa, port=9999)))
    netlink.execute(xfrm.put_policy(replace(policy, port=9999)))
    with one.udp() as service, two.udp() as sender, lab.capture(one) as frames:
        service.bind((one.address, 9999))
        sender.sendto(b"through the tunnel?", (one.address, 9999))
        assert silent(service)
    netlink.execute(xfrm.delete_policy(replace(policy, port=9999)))
    netlink.close()
    assert esp_count(frames) == 1
    assert statistic(one, "XfrmInStateMismatch") == 1


def test_a_forged_inner_mac_is_dropped_even_from_a_peer(pair: Pair, tasks: Tasks) -> None:
    one, two = pair
    with two.udp() as sender:
        sender.sendto(vxlan_datagram(task_ip(two), task_ip(one), b"fair"), (one.address, PORT))
        assert tasks[0].recv(100) == b"fair"
        forged = vxlan_datagram(task_ip(two), task_ip(one), mac=mac_of("10.0.1.250"))
        sender.sendto(forged, (one.address, PORT))
        assert silent(tasks[0])


def test_peer_can_send_only_from_the_macs_of_its_own_tasks(lab: Lab) -> None:
    """w3 has the network's key, like w1 and w2, and impersonates the task on w2."""
    hosts = [lab.host(name) for name in ("w1", "w2", "w3")]
    one, two, three = hosts
    for host in hosts:
        assert host.apply(desired(host, *(each for each in hosts if each is not host))).sandboxes == {}
    with one.task_socket(task_id(one)) as receiver, three.udp() as sender, two.udp() as owner:
        for own in (three, two):
            socket_ = sender if own is three else owner
            socket_.sendto(vxlan_datagram(task_ip(own), task_ip(one), b"fair"), (one.address, PORT))
            assert receiver.recv(100) == b"fair"
        sender.sendto(vxlan_datagram(task_ip(two), task_ip(one)), (one.address, PORT))
        assert silent(receiver)


class Stream(threading.Thread):
    """A thread that sends and counts numbered datagrams at 200/s until it is stopped."""

    def __init__(self, sender: socket.socket, ip: str) -> None:
        super().__init__()
        self._sender, self._ip = sender, ip
        self._stopped = threading.Event()
        self.sent = 0

    def run(self) -> None:
        while not self._stopped.wait(0.005):
            self._sender.sendto(str(self.sent).encode(), (self._ip, TASK_PORT))
            self.sent += 1

    def stop(self) -> int:
        self._stopped.set()
        self.join()
        return self.sent


def lost_during(pair: Pair, tasks: Tasks, work: Callable[[], None]) -> int:
    """Return the number of datagrams lost in both directions while `work` runs."""
    streams = [Stream(tasks[0], task_ip(pair[1])), Stream(tasks[1], task_ip(pair[0]))]
    for stream in streams:
        stream.start()
    try:
        work()
    finally:
        sent = sum(stream.stop() for stream in streams)
    assert sent > 20
    received = 0
    for receiver in tasks:
        while not silent(receiver, 0.3):
            received += 1
    return sent - received


def apply_to_both(pair: Pair, live: tuple[Epoch, ...]) -> list[NetworkReport]:
    return [
        host.apply(desired(host, other, live=live)).networks[NETWORK] for host, other in (pair, pair[::-1])
    ]


def test_key_rotation_loses_no_packets(pair: Pair, tasks: Tasks) -> None:
    reports = []

    def rotate() -> None:
        for live in (PREPARED, SWITCHED, RETIRED):
            reports.append(apply_to_both(pair, live))
            threading.Event().wait(0.1)

    assert lost_during(pair, tasks, rotate) == 0
    assert [each[0] for each in reports] == [
        NetworkReport((1, 2), 1),
        NetworkReport((1, 2), 2),
        NetworkReport((2,), 2),
    ]


def test_worker_restart_loses_no_packets_and_changes_nothing(pair: Pair, tasks: Tasks) -> None:
    one, two = pair

    def restart() -> None:
        one.restart()
        with capture_logs() as logs:
            assert one.apply(desired(one, two)).networks[NETWORK] == NetworkReport((1,), 1)
        assert [each for each in logs if each["event"] == "data path programmed"] == []

    assert lost_during(pair, tasks, restart) == 0


def test_flushed_xfrm_is_repaired_and_its_key_reported_as_exhausted(pair: Pair, tasks: Tasks) -> None:
    one, two = pair
    drop_all_xfrm(one)
    guard = one.datapath._guard
    assert guard is not None
    one.run(guard.remove())
    report = one.run(one.datapath.reconcile())
    assert report.networks[NETWORK] == NetworkReport((1,), 1, exhausted=True)
    assert report.repairs[NETWORK] == "SA reinstalled: 2, policy reinstalled: 3"
    assert report.repairs[""] == f"firewall rules reinstalled: swarmnet ({guard.name})"
    assert not one.run(guard.repair())
    assert [each[0].exhausted for each in (apply_to_both(pair, live) for live in (PREPARED, SWITCHED))] == [
        True,
        False,
    ]
    assert exchange(*tasks, task_ip(two)) == b"hello back"


def test_flush_after_a_snapshot_admits_no_replay_under_a_later_key(
    lab: Lab, pair: Pair, tasks: Tasks
) -> None:
    one, two = pair
    ledger = lab.directory / two.name / "run/ledger.json"
    snapshot = ledger.read_bytes()
    for host, other in (pair, pair[::-1]):
        host.apply(desired(host, other, live=RETIRED))
    with lab.capture(two) as frames:
        exchange(*tasks, task_ip(two))
    ledger.write_bytes(snapshot)
    drop_all_xfrm(two)
    two.restart()
    assert two.apply(desired(two, one, live=RETIRED)).lost_keys == {NETWORK}
    lab.replay(next(each for each in frames if esp_count([each])), two)
    assert silent(tasks[1])
    for roles in ((Role.CURRENT, Role.NEXT), (Role.PREVIOUS, Role.CURRENT)):
        for host, other in (pair, pair[::-1]):
            host.apply(desired(host, other, live=tuple(map(epoch, (2, 3), roles, strict=True))))
    assert exchange(*tasks, task_ip(two)) == b"hello back"


def test_each_sa_of_a_key_has_its_own_iv_salt(lab: Lab, pair: Pair, tasks: Tasks) -> None:
    """The premise of the nonce argument: an IV is the sequence number XOR a value drawn for the SA."""
    one, two = pair
    sa = next(each for each in layout(desired(one, two), 1500).sas.values() if each.outbound)
    salts = []
    for _ in range(2):
        with closing(one.xfrm()) as netlink, lab.capture(one) as frames:
            netlink.execute(xfrm.delete_sa(sa), xfrm.new_sa(sa))
            for _ in range(3):
                tasks[0].sendto(b"hello", (task_ip(two), TASK_PORT))
        sent = [each for each in frames if esp_count([each]) and each[34:38] == sa.spi.to_bytes(4)]
        (salt,) = {int.from_bytes(each[38:42]) ^ int.from_bytes(each[42:50]) for each in sent}
        salts.append(salt)
    assert salts[0] != salts[1]


def test_a_wrong_key_in_the_kernel_is_replaced(pair: Pair, tasks: Tasks) -> None:
    one, two = pair
    netlink = one.xfrm()
    original = next(sa for sa, _ in xfrm.list_sas(netlink) if sa.destination == two.address)
    forged = replace(original, key=SecretBytes(bytes(36)))
    netlink.execute(xfrm.delete_sa(original), xfrm.new_sa(forged))
    netlink.close()
    one.restart()
    assert one.apply(desired(one, two)).networks[NETWORK].error == ""
    apply_to_both(pair, PREPARED)
    apply_to_both(pair, SWITCHED)
    assert exchange(*tasks, task_ip(two)) == b"hello back"


def test_foreign_sas_and_policies_are_neither_changed_nor_adopted(lab: Lab) -> None:
    """A VPN's SA and policy are kept. A foreign SA with one of our SPIs blocks the network until deleted."""
    one, two = lab.host("w1"), lab.host("w2")
    wanted = layout(desired(one, two), 1500)
    ours = next(sa for sa in wanted.sas.values() if sa.outbound)
    conflicting = replace(ours, reqid=ours.reqid + 1)
    vpn = replace(ours, reqid=7777, spi=0xC0FFEE, port=500)
    policy = replace(next(each for each in wanted.policies.values() if not each.guard), port=500, reqid=7777)
    netlink = one.xfrm()
    netlink.execute(xfrm.new_sa(conflicting), xfrm.new_sa(vpn), xfrm.put_policy(policy))

    def theirs() -> set[bytes]:
        """Return the selectors of the VPN's objects, identified by their port."""
        dumps = (netlink.dump(xfrm.GET_SA, b""), netlink.dump(xfrm.GET_POLICY, bytes(64)))
        selectors = (bytes(each[:56]) for dump in dumps for each in dump)
        return {each for each in selectors if each[32:34] == (500).to_bytes(2, "big")}

    before = theirs()
    report = one.apply(desired(one, two))
    ((peer, reason),) = report.networks[NETWORK].unserved.items()
    assert (peer.node_id, "another program's SA has the SPI" in reason) == (two.name, True)
    assert (report.networks[NETWORK].error, report.sandboxes) == ("", {})
    assert one.run(one.datapath.reconcile()).repairs == {}
    netlink.execute(xfrm.delete_sa(conflicting))
    # The ledger cannot know that the refused SA never sent. An extra rotation is the safe choice.
    assert one.apply(desired(one, two)).networks[NETWORK] == NetworkReport((1,), 1, exhausted=True)
    for live in (PREPARED, SWITCHED, RETIRED):
        one.apply(desired(one, two, live=live))
    one.run(one.datapath.reconcile())
    one.apply(Desired(one.name, one.number, one.address))
    assert theirs() == before != set()
    netlink.close()


def test_nothing_is_left_after_the_last_task(pair: Pair) -> None:
    one, _ = pair
    one.apply(Desired(one.name, one.number, one.address))
    netlink = one.xfrm()
    assert (xfrm.list_policies(netlink), xfrm.list_sas(netlink)) == ([], [])
    netlink.close()
    assert list((one.lab.directory / one.name / "run" / "netns").iterdir()) == []
