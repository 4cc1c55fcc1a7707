"""The fallback to ESP in UDP on a real kernel: nonces, replays, and the sharing of UDP port 4500."""

import fcntl
import os
import select
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from tests.kernel.hosts import (
    CURRENT,
    NETWORK,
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
)
from tests.kernel.test_datapath_paths import connected, run
from tests.kernel.test_datapath_probes import ALL_ENCRYPTED, counts, probe
from tests.kernel.test_published_ports import publishing
from tests.support.timeouts import TIMEOUT_S

from swarmnet.cli.lab.demo.wire import ipv4
from swarmnet.core.limits import ESP_IN_UDP_PORT, FALLBACK_SOURCE_PORT
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.datapath.desired import Desired, Fallback
from swarmnet.core.network.datapath.xfrm import DECRYPTED_MARK
from swarmnet.core.network.keys.derivation import FALLBACK_BIT
from swarmnet.core.network.keys.epochs import Epoch
from swarmnet.core.network.nat import published_ports
from swarmnet.worker.network.ipsec import probes, steering

pytestmark = pytest.mark.kernel
NONE, READY, SENDING = Fallback
BOTH_VERSIONS = pytest.mark.parametrize("version", [4, 6])
_CHARON_CONFIG = """charon {
  load = random nonce aes sha1 sha2 hmac kdf kernel-netlink socket-default
  filelog {
    stderr {
      default = 1
    }
  }
}
"""


def with_fallback(wanted: Desired, fallback: Fallback) -> Desired:
    (network,) = wanted.networks
    peers = tuple(replace(each, fallback=fallback) for each in network.peers)
    return replace(wanted, networks=(replace(network, peers=peers),))


def switch(one: Host, two: Host, fallback: Fallback, live: tuple[Epoch, ...] = CURRENT) -> None:
    for host, other in ((one, two), (two, one)):
        report = host.apply(with_fallback(desired(host, other, live=live), fallback)).networks[NETWORK]
        assert (report.error, report.exhausted, len(report.installed)) == ("", False, len(live))
        assert report.sending


def esp_of(frame: bytes) -> bytes:
    """Return the ESP packet in a frame, which may be in UDP, or nothing."""
    protocol, start = {b"\x08\x00": (frame[23], 34), b"\x86\xdd": (frame[20], 54)}.get(frame[12:14], (0, 0))
    return {50: frame[start:], 17: frame[start + 8 :]}.get(protocol, b"")


@BOTH_VERSIONS
def test_switching_back_and_forth_repeats_no_nonce(tmp_path: Path, version: int) -> None:
    with closing(Lab(tmp_path, version)) as lab, connected(lab) as (one, two, sockets):
        with lab.capture(one) as frames:
            for restarts in (False, True, False):
                for fallback in (READY, SENDING, NONE):
                    if restarts and fallback is NONE:
                        one.restart()
                    switch(one, two, fallback)
                    assert exchange(*sockets, task_ip(two)) == b"hello back"
        keys = {sa.spi: sa.fingerprint for sa, _ in one.datapath._writer.ipsec.sas()}
    sent = [struct.unpack_from("!IIQ", esp) for esp in map(esp_of, frames) if esp]
    assert len(set(keys.values())) == 4
    assert len({(keys[spi], iv) for spi, _, iv in sent}) == len(sent) == 18
    for spi in keys:
        numbers = [number for each, number, _ in sent if each == spi]
        assert numbers == ([1, 2, 3] if spi & FALLBACK_BIT else [1, 2, 3, 4, 5, 6])
    assert not any(b"hello" in frame for frame in frames)


def test_no_packet_is_accepted_again_by_either_transport(lab: Lab) -> None:
    with connected(lab) as (one, two, sockets):
        with lab.capture(two) as frames:
            for fallback in (NONE, SENDING):
                switch(one, two, fallback)
                exchange(*sockets, task_ip(two))
        sent = [esp_of(each) for each in frames if esp_of(each) and each[33] == two.number]
        sent += [esp[:3] + bytes([esp[3] ^ FALLBACK_BIT]) + esp[4:] for esp in sent]
        for rounds, fallback in enumerate((NONE, READY, SENDING), 1):
            two.restart()
            switch(one, two, fallback)
            for esp in sent:
                in_udp = spoofed(one, two, ESP_IN_UDP_PORT, esp)
                lab.replay(in_udp[:34] + FALLBACK_SOURCE_PORT.to_bytes(2) + in_udp[36:], two)
                lab.replay(in_udp[:14] + ipv4(one.address, two.address, 50, esp), two)
            assert silent(sockets[1], 0.2)
            dropped = two.run(two.datapath.counters())
            assert (dropped["esp_replayed"], dropped["XfrmInStateMismatch"]) == (4 * rounds, 4 * rounds)
        assert exchange(*sockets, task_ip(two)) == b"hello back"


def test_keys_rotate_in_udp_and_idle_sas_and_their_socket_end_with_their_epoch(lab: Lab) -> None:
    with connected(lab) as (one, two, sockets):
        for live in (CURRENT, PREPARED, SWITCHED):
            switch(one, two, SENDING, live)
            assert exchange(*sockets, task_ip(two)) == b"hello back"
        two.apply(desired(two, one, live=RETIRED))  # it still receives in UDP
        assert exchange(*sockets, task_ip(two)) == b"hello back"
        assert two.run(two.datapath.counters())["esp_sas"] == 4
        two.apply(desired(two, one, live=(replace(RETIRED[0], secret=replace(RETIRED[0].secret, epoch=3)),)))
        assert two.run(two.datapath.reconcile()).repairs == {}
        assert two.run(two.datapath.counters())["esp_sas"] == 2
        assert not any((lab.directory / two.name / "run" / "esp-in-udp").iterdir())


def test_without_steering_a_taken_port_fails_no_network(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steering, "_ATTACH_TYPE", 999)
    with connected(lab) as (one, two, sockets):
        with two.underlay_socket(ESP_IN_UDP_PORT):
            switch(one, two, READY)
            assert exchange(*sockets, task_ip(two)) == b"hello back"
        switch(one, two, SENDING)
        assert exchange(*sockets, task_ip(two)) == b"hello back"


@BOTH_VERSIONS
@pytest.mark.parametrize("was_translated", [False, True])
def test_fallback_works_on_a_host_that_published_its_port_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: int, was_translated: bool
) -> None:
    """If the fallback's packets were once translated, they keep that conntrack entry alive."""
    with closing(Lab(tmp_path, version)) as lab:
        one, two = lab.host("w1"), lab.host("w2")
        wanted = publishing(one, two, HostPort("udp", ESP_IN_UDP_PORT, TASK_PORT), encrypted=True)
        with monkeypatch.context() as old:
            if was_translated:
                old.setattr(published_ports, "_fallback_packets", lambda *_: ())
            assert one.apply(wanted).unpublished == {}
        two.apply(with_fallback(publishing(two, one, encrypted=True), SENDING))
        with one.task_socket(task_id(one), family=socket.AF_INET6) as a, two.task_socket(task_id(two)) as b:
            if was_translated:
                b.sendto(b"taken", (task_ip(one), TASK_PORT))
                assert a.recvfrom(1000)[1][1] == FALLBACK_SOURCE_PORT
                one.restart()
            assert one.apply(with_fallback(wanted, SENDING)).unpublished == {}
            assert exchange(b, a, task_ip(one)) == b"hello back"


def test_idle_fallback_leaves_the_port_to_a_service(lab: Lab) -> None:
    one, two = lab.host("w1"), lab.bare("w2")
    one.apply(wanted := with_fallback(desired(one, two), READY))
    task = replace(wanted.sandboxes[0], egress=True, host_ports=(HostPort("udp", ESP_IN_UDP_PORT, 4500),))
    report = one.apply(replace(wanted, sandboxes=(task,)))
    assert (report.sandboxes, report.unpublished) == ({}, {})


@contextmanager
def charon(host: Host) -> Iterator[None]:
    config = host.lab.directory / "strongswan.conf"
    config.write_text(_CHARON_CONFIG)
    script = "mount -t tmpfs charon /run && exec /usr/lib/ipsec/charon"
    argv = ["env", f"STRONGSWAN_CONF={config}", "unshare", "--mount", "sh", "-c", script]
    with host.here(lambda: subprocess.Popen(argv, stderr=subprocess.PIPE, bufsize=0)) as daemon:
        try:
            assert daemon.stderr is not None
            log = b""
            while b"worker threads" not in log:
                assert select.select([daemon.stderr], [], [], TIMEOUT_S)[0], log
                log += (line := daemon.stderr.readline())
                assert line, log
            assert b"unable to bind" not in log
            yield
        finally:
            daemon.kill()


def answers_ike(host: Host, client: Host) -> bool:
    """Send an empty IKE_SA_INIT request (RFC 7296, section 3.1), which gets an error notification."""
    request = bytes(4) + b"swarmnet" + bytes(8) + struct.pack("!BBBBII", 0, 0x20, 34, 8, 0, 28)
    with client.underlay_socket(ESP_IN_UDP_PORT) as sock:
        sock.sendto(request, (host.address, ESP_IN_UDP_PORT))
        return sock.recv(100)[:12] == request[:12]


@BOTH_VERSIONS
@pytest.mark.parametrize("first", ["strongswan", "worker"])
def test_strongswan_and_the_fallback_share_the_port(tmp_path: Path, version: int, first: str) -> None:
    with closing(Lab(tmp_path, version)) as lab, connected(lab) as (one, two, sockets):
        if first == "worker":
            switch(one, two, SENDING)
        for _ in ("start", "restart"):
            with charon(two):
                switch(one, two, SENDING)
                assert answers_ike(two, one)
                assert exchange(*sockets, task_ip(two)) == b"hello back"
            assert exchange(*sockets, task_ip(two)) == b"hello back"


def test_fallback_continues_beside_a_peer_that_requests_udp_and_without_the_worker(lab: Lab) -> None:
    with connected(lab) as (one, two, sockets):
        switch(one, two, SENDING)
        wanted = with_fallback(desired(two, one, lab.bare("w3")), SENDING)
        first, third = wanted.networks[0].peers
        for peers in ((first, replace(third, encap=True)), (first,)):
            two.apply(replace(wanted, networks=(replace(wanted.networks[0], peers=peers),)))
            two.restart()
            assert exchange(*sockets, task_ip(two)) == b"hello back"
        two.underlay_socket(ESP_IN_UDP_PORT).close()


def test_fallback_is_verified_on_an_underlay_without_ethernet_headers(lab: Lab) -> None:
    one, two = lab.host("w1"), lab.host("w2")
    with ExitStack() as stack:
        ends = [stack.enter_context(tun(host)) for host in (one, two)]
        for source, sink in (ends, ends[::-1]):
            one._loop.call_soon_threadsafe(one._loop.add_reader, source, relay, source, sink)
            stack.callback(one.here, partial(one._loop.remove_reader, source))
        switch(one, two, SENDING)
        assert list(map(counts, probe((one, two)))) == [ALL_ENCRYPTED, ALL_ENCRYPTED]
    (tunnel,) = one.run(one.datapath.tunnels())[0].tunnels
    assert tunnel.spis == (0x0010_0019, 0x0010_0029)
    assert [each and each.packets for each in (tunnel.outbound, tunnel.inbound)] == 2 * [probes.PROBES]


@contextmanager
def tun(host: Host) -> Iterator[int]:
    """Move the host's data path address to a tun interface, and yield its descriptor."""
    if not Path("/dev/net/tun").exists():
        run(host, "modprobe tun")
    with host.here(lambda: Path("/dev/net/tun").open("r+b", buffering=0)) as device:
        fcntl.ioctl(device, 0x400454CA, struct.pack("16sH22x", b"tun0", 0x1001))  # TUNSETIFF, TUN | NO_PI
        host.address = f"10.134.0.{host.number}"
        run(host, f"ip address add {host.address}/24 dev tun0")
        run(host, "ip link set tun0 up")
        yield device.fileno()


def relay(source: int, sink: int) -> None:
    os.write(sink, os.read(source, 2048))


def test_capture_omits_only_path_probes_that_were_decrypted(lab: Lab) -> None:
    host = lab.bare("w1")
    (network,) = desired(host).networks
    of_verify = bytes(8) + probes._FRAME
    of_paths = of_verify[:19] + b"\x02" + of_verify[20:]
    with lab.namespaces.entered(host.name), probes._tap("lo", probes._capture_filter(network)) as tap:
        for datagram, mark, omitted in (
            (of_paths, DECRYPTED_MARK, True),
            (of_paths, 0, False),
            (of_verify, DECRYPTED_MARK, False),
        ):
            with host.udp() as sender:
                sender.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
                sender.sendto(datagram, (host.address, network.port))
            assert [silent(tap, 0.1) for _ in ("sent", "received")] == [omitted, omitted]


def test_bulk_traffic_in_udp_survives_receive_offload(lab: Lab) -> None:
    with connected(lab) as (one, two, (sender, receiver)):
        run(two, "ethtool -K eth0 gro on rx-udp-gro-forwarding on")
        switch(one, two, SENDING)
        sender.setsockopt(socket.IPPROTO_UDP, 103, 1000)  # UDP_SEGMENT
        sender.sendto(data := os.urandom(30_000), (task_ip(two), TASK_PORT))
        assert b"".join(receiver.recv(2000) for _ in range(30)) == data
