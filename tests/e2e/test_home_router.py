"""A worker behind a router that rewrites ports: peers follow its port, and `status` explains dead paths."""

import re
import subprocess

import pytest
from tests.e2e.labs import run_cli_on
from tests.e2e.test_encrypted_swarm import PatientSwarm
from tests.e2e.test_encrypting import traffic_of
from tests.support.waiting import eventually

from swarmnet.lab import running
from swarmnet.worker.network.netlink.conntrack import delete_udp_flows
from swarmnet.worker.network.overlay.namespaces import in_namespace_at

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(1800)]
PUBLIC, PRIVATE = "10.133.0.22", "192.168.22.2"
FORWARD = f"PREROUTING -i outside -p udp --dport 4500 -j DNAT --to-destination {PRIVATE}"
ONE_DATAGRAM = """
import socket
with socket.socket(type=socket.SOCK_DGRAM) as sock:
    sock.settimeout(30)
    sock.connect(("db", 9))
    sock.send(b"first")
    try:
        sock.recv(1)
    except ConnectionRefusedError:
        print("answered")
"""


def reboot_router(lab, change):
    """Change a NAT rule of w2's router, and make the router forget its mappings."""
    with in_namespace_at(f"{lab.root()}/run/netns/w2-router"):
        script = f"iptables -w -t nat {change} 2>/dev/null || iptables-legacy -w -t nat {change}"
        subprocess.run(["sh", "-c", script], check=True)
        delete_udp_flows(lambda _: True, [4500])


def target_ports(lab):
    """Return the ports to which w1 sends ESP in UDP for w2."""
    listed = lab.run("w1", ["ip", "-o", "xfrm", "state", "list", "dst", PUBLIC]).stdout
    return {
        int(port) for source, port in re.findall(r"sport (\d+) dport (\d+) addr", listed) if source == "4500"
    }


def status(lab):
    return " ".join(run_cli_on(lab, "m1", "status").out.split())


@pytest.fixture
def swarm(tmp_path):
    with running(managers=1, workers=2, layout="home-router", logs=tmp_path) as lab:
        made = PatientSwarm(lab)
        made.ask("swarm update --dispatcher-heartbeat 60s")
        made.shorten_retire_grace()
        yield made


def create_web(swarm, *options):
    swarm.ask(f"network create --opt encrypted {' '.join(options)} net")
    swarm.ask("service create --name web --mode global --network net host sleep infinity")


def restart(lab, option):
    lab.stop("w2")
    lab.start("w2", options=[option])


@pytest.mark.parametrize("encap", ["auto", "udp"])
def test_peers_follow_the_port_through_restarts_and_a_new_mapping(swarm, encap):
    lab = swarm.lab
    reboot_router(lab, f"-D {FORWARD}")  # so that only replies get in
    restart(lab, f"--data-path-encap={encap}")
    create_web(swarm, "--opt lanes=2")
    eventually(lambda: run_cli_on(lab, "m1", "connectivity test net").status == 0, "tasks connect")
    eventually(lambda: "one of them is behind NAT" in status(lab), "status says why lanes are unused")
    (first,) = target_ports(lab)
    with traffic_of(swarm, "web", mtu=1408) as traffic:
        with traffic.flowing():
            swarm.ask("key rotate")
            lab.kill("w1")
            lab.start("w1")
            swarm.ask("key rotate")
        assert target_ports(lab) == {first}
        swarm.ask("encryption verify net")

        other = 20001 + (first == 20001)  # the VXLAN port of an encrypted network
        reboot_router(lab, f"-I POSTROUTING -p udp --dport 4500 -j SNAT --to-source {PUBLIC}:{other}")
        eventually(lambda: target_ports(lab) == {other}, "w1 follows the new port")
        traffic.exchange()
        swarm.ask("encryption verify net")
    assert run_cli_on(lab, "m1", "status").status == 0


def test_first_packet_through_a_new_tunnel_arrives_in_both_directions(swarm):
    reboot_router(swarm.lab, f"-D {FORWARD}")
    swarm.ask("network create --opt encrypted --attachable net")
    for client, server in (("w2", "w1"), ("w1", "w2")):
        where = f"--constraint node.hostname=={server} --network net --endpoint-mode dnsrr"
        swarm.ask(f"service create --name db {where} host sleep infinity")
        job = swarm.lab.run(
            client, ["swarmnet", "run", "--network=net", "host", "python3", "-c", ONE_DATAGRAM]
        )
        assert "answered" in job.stdout, job.stderr
        swarm.ask("service rm db")
        eventually(
            lambda: not any(swarm.attached(each, "net") for each in ("w1", "w2")), "the tunnel is gone"
        )


def test_status_names_nat_until_the_worker_advertises_its_public_address(swarm):
    lab = swarm.lab
    restart(lab, f"--advertise-addr={PRIVATE}")
    create_web(swarm)
    eventually(lambda: f"on w2 with `--advertise-addr {PUBLIC}`" in status(lab), "status names NAT")
    eventually(lambda: "firewalls" not in status(lab), "no firewall is blamed")
    restart(lab, f"--advertise-addr={PUBLIC}")
    eventually(lambda: run_cli_on(lab, "m1", "connectivity test net").status == 0, "tasks connect")
    eventually(lambda: run_cli_on(lab, "m1", "status").status == 0, "status is healthy")
