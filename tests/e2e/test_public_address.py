"""A router gets a new public address: the commands name it, and a worker can follow it."""

import mmap
import socket
import struct
import subprocess
from collections import Counter
from contextlib import contextmanager

import pytest
from tests.e2e.labs import run_cli_on
from tests.e2e.test_encrypted_swarm import PatientSwarm
from tests.e2e.test_encrypting import open_in, traffic_of
from tests.e2e.test_home_router import PUBLIC, create_web, restart
from tests.kernel.traffic import MARKER
from tests.support.waiting import eventually

from swarmnet.api.v1.local_pb2 import GetInfoRequest
from swarmnet.cli.connection.daemons import find_daemon
from swarmnet.lab import running
from swarmnet.worker.network.netlink.netlink import NETLINK_NETFILTER
from swarmnet.worker.network.overlay.namespaces import in_namespace_at

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(1800)]
NEW, FOLLOW = "10.133.0.99", "--follow-public-addr"
SOL_PACKET, PACKET_RX_RING, ETH_P_ALL = 263, 5, 3
FLUSH_CONNTRACK = struct.pack("=IHH12x", 20, 0x102, 1)


def on_router(lab, script):
    """Run a script on w2's router, which then forgets its mappings."""
    rule = 'rule() { iptables -w "$@" 2>/dev/null || iptables-legacy -w "$@"; }'
    with in_namespace_at(f"{lab.root()}/run/netns/w2-router"):
        subprocess.run(["sh", "-ec", f"{rule}; {script}"], check=True)
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as netlink:
            netlink.send(FLUSH_CONNTRACK)


def renumber(lab, address):
    snat = f"rule -t nat -R POSTROUTING 1 -o outside -j SNAT --to-source {address} --random"
    on_router(lab, f"ip -4 addr flush dev outside; ip addr add {address}/24 dev outside; {snat}")


def says(lab, host, command):
    return " ".join(run_cli_on(lab, host, command).out.split())


def await_tunnels(lab, address):
    eventually(
        lambda: f"Data path address: {address}" in says(lab, "m1", "node inspect --pretty w2"), "w2 has moved"
    )
    eventually(lambda: run_cli_on(lab, "m1", "connectivity test net").status == 0, "tasks connect")
    eventually(lambda: run_cli_on(lab, "m1", "status").status == 0, "status is healthy")


@contextmanager
def capturing(lab, host):
    """Yield a list that, after the block, has the start of each IPv4 packet that the host has sent.

    A ring copies packets at once. Queued ones share pages with the lab's receiver, which decrypts in place.
    """
    packets, frame, size = [], 256, 1 << 24
    with open_in(lab.network_namespace(lab.host(host)), socket.AF_PACKET, socket.SOCK_DGRAM, 0) as tap:
        layout = struct.pack("4I", mmap.PAGESIZE, size // mmap.PAGESIZE, frame, size // frame)
        tap.setsockopt(SOL_PACKET, PACKET_RX_RING, layout)
        tap.bind(("eth0", ETH_P_ALL))
        yield packets
        with mmap.mmap(tap.fileno(), size) as ring:
            for at in range(0, size, frame):
                _, _, length, _, start = struct.unpack_from("LIIHH", ring, at)  # tpacket_hdr
                if struct.unpack_from("!2xH6xB", ring, at + 32) == (0x800, socket.PACKET_OUTGOING):
                    packets.append(ring[at + start : at + start + length])


def esp_headers(packets):
    """Yield the destination, SPI, sequence number and IV of each ESP packet, in UDP or not."""
    for each in packets:
        if int.from_bytes(each[6:8]) & 0x1FFF or len(each) < 44:
            continue
        in_udp = each[9] == socket.IPPROTO_UDP and 4500 in struct.unpack_from("!HH", each, 20)
        if in_udp or each[9] == socket.IPPROTO_ESP:
            yield socket.inet_ntoa(each[16:20]), *struct.unpack_from("!IIQ", each, 28 if in_udp else 20)


@contextmanager
def swarm_of(managers, logs):
    with running(managers=managers, workers=2, layout="home-router", logs=logs) as lab:
        swarm = PatientSwarm(lab)
        swarm.ask("swarm update --dispatcher-heartbeat 60s")
        create_web(swarm)
        yield swarm, lab


def test_worker_follows_there_and_back_without_repeating_a_nonce(tmp_path):
    with swarm_of(1, tmp_path) as (swarm, lab), capturing(lab, "w1") as first, capturing(lab, "w2") as second:
        restart(lab, FOLLOW)
        await_tunnels(lab, PUBLIC)
        tasks = {each["ID"] for each in swarm.running_tasks("web")}
        with traffic_of(swarm, "web", mtu=1408) as traffic:
            for number, address in enumerate((NEW, PUBLIC, NEW)):
                traffic.exchange()
                renumber(lab, address)
                await_tunnels(lab, address)
                # Only gossip tells each worker of the other's new endpoint.
                swarm.ask(f"service create --name s{number} --mode global --network net host sleep infinity")
                pair = swarm.running_tasks(f"s{number}")
                eventually(lambda pair=pair: swarm.reaches(*pair), "new tasks connect")
            swarm.ask("encryption verify net")
            assert {each["ID"] for each in swarm.running_tasks("web")} == tasks

            lab.stop("m1")
            with traffic.flowing():
                restart(lab, FOLLOW)
                daemon = find_daemon(str(lab.run_dir("w2")), "worker")
                assert daemon.call(lambda local: local.GetInfo, GetInfoRequest()).advertised == NEW

    packets = first + second
    headers = list(esp_headers(packets))
    assert {to for to, *_ in headers} == {PUBLIC, NEW, lab.host("w1").address}
    assert max(Counter((spi, number) for _, spi, number, _ in headers).values()) == 1
    assert max(Counter((spi, iv) for _, spi, _, iv in headers).values()) == 1
    assert not any(MARKER in each for each in packets)


def test_commands_name_the_address_of_a_session_that_a_follower_forwards(tmp_path):
    with swarm_of(2, tmp_path) as (swarm, lab):
        await_tunnels(lab, PUBLIC)
        (leader,) = (each["Hostname"] for each in swarm.rows("node ls") if each["ManagerStatus"] == "Leader")
        on_router(lab, f"rule -I FORWARD -d {lab.host(leader).address} -j DROP")
        renumber(lab, NEW)
        remedy = f"`--advertise-addr {NEW} {FOLLOW}`"
        eventually(lambda: "does not reach" in says(lab, "m1", "status"), "the paths are reported")
        for each in (("m1", "status"), ("w2", "doctor"), ("m1", "node inspect --pretty w2")):
            eventually(lambda each=each: remedy in says(lab, *each), f"{each[1]} has the remedy")
        restart(lab, FOLLOW)
        await_tunnels(lab, NEW)
