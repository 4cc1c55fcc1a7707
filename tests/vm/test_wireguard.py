"""Reboots of hosts that reach each other only over WireGuard, set up as in docs/underlay.md."""

import os
import subprocess

import pytest
from tests.vm.conftest import RUN
from tests.vm.swarm import NETWORK
from tests.vm.traffic import no_failed_request
from tests.vm.wire import is_esp

pytestmark = [pytest.mark.vm, pytest.mark.timeout(3600)]

TOOLS = "/usr/bin/wg", "/usr/bin/wg-quick", "/usr/lib/systemd/system/wg-quick@.service"


@pytest.fixture(scope="module")
def swarm(installed):
    if os.environ.get("FROM_DEB"):
        installed.on_both(lambda vm: vm.run("apt-get install ./next/swarmnet_*.deb"))
    subprocess.run(["tar", "-cPf", RUN / "packages/wireguard.tar", *TOOLS], check=True)
    make_key = "tar -xPf wireguard.tar; mkdir -m 700 /etc/wireguard; wg genkey | tee /run/key | wg pubkey"
    keys = installed.on_both(lambda vm: vm.run(make_key))

    def connect(vm):
        peer, address = installed.vms[2 - vm.number], f"192.168.203.{vm.number}"
        vm.write(
            "/etc/wireguard/wg0.conf",
            f"[Interface]\nAddress = {address}/24\nPrivateKey = {vm.run('cat /run/key')}\n"
            f"ListenPort = 51820\nMTU = 1420\n[Peer]\nPublicKey = {keys[peer.number - 1]}\n"
            f"Endpoint = {peer.address}:51820\nAllowedIPs = 192.168.203.0/24\nPersistentKeepalive = 25\n",
        )
        options = (
            f'SWARMNET_{each}_OPTIONS="--advertise-addr {address}"\n' for each in ("MANAGER", "WORKER")
        )
        vm.write("/etc/default/swarmnet", "".join(options))
        only_wireguard = f"type filter hook input priority 0; ip saddr {peer.address} udp dport 51820 accept;"
        only_wireguard += f" ip saddr {peer.address} drop;"
        vm.write("/etc/nftables.conf", f"table ip outside {{ chain input {{ {only_wireguard} }}; }}\n")
        vm.run("systemctl reload nftables; systemctl enable --now wg-quick@wg0")
        vm.run("systemctl try-restart swarmnet-manager swarmnet-worker")

    installed.on_both(connect)
    installed.vm2.run("swarmnet swarm reconnect 192.168.203.1")
    installed.wait_until_healthy()
    installed.vm1.run(f"swarmnet network create --opt encrypted {NETWORK}")
    installed.vm1.run(
        f"swarmnet service create -q --name web --mode global --network {NETWORK} host sleep 1d"
    )
    installed.start_probes()
    return installed


@pytest.mark.parametrize("number", [2, 1], ids=["worker", "manager"])
def test_a_reboot_over_wireguard_fails_no_request(swarm, number):
    vm, peer = swarm.vms[number - 1], swarm.probes()[2 - number]
    vm.write("/srv/probe/peer", peer.address)
    with no_failed_request(swarm, peer), swarm.wire.capture() as frames:
        vm.reboot()
        swarm.wait_until_healthy()
    assert vm.run("cat /srv/probe/events").splitlines() == ["SIGUSR1", "name resolved", "peer answered"]
    assert not any(map(is_esp, frames)), "all traffic must be inside WireGuard"
    events = vm.run("journalctl --no-pager --boot -1 --output cat _PID=1 | grep -E '^Stopp'")
    for unit in ("shutdown", "manager") if vm is swarm.vm1 else ("shutdown",):
        assert events.rindex(f"Stopped swarmnet-{unit}") < events.rindex("Stopping wg-quick@wg0")
