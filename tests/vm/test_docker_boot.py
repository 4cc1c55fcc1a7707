"""A Docker container on an encrypted network, through a reboot of its host. Docker runs on vm2."""

import os
import subprocess
from pathlib import Path

import pytest
from tests.vm.conftest import RUN
from tests.vm.machine import Machine
from tests.vm.swarm import MARKER, Swarm
from tests.vm.wire import is_esp, is_plaintext

pytestmark = [pytest.mark.vm, pytest.mark.timeout(3600)]

ADDRESS = "docker inspect --format '{{.NetworkSettings.Networks.apps.IPAddress}}' site"
FETCH = "busybox timeout 30 busybox wget -qO-"


def install_docker(vm: Machine) -> None:
    """Copy this machine's Docker with its systemd units, because the VMs reach no package mirror."""
    listed = subprocess.check_output(["dpkg", "-L", "docker.io", "containerd", "runc", "tini"], text=True)
    files = [each for each in listed.splitlines() if Path(each).is_file() and "/share/" not in each]
    subprocess.run(["tar", "-cPf", RUN / "packages/docker.tar", "/bin/busybox", *files], check=True)
    vm.run(
        "tar -xPf docker.tar; groupadd --system docker; systemctl daemon-reload\n"
        "systemctl enable --now containerd docker.socket docker; systemctl restart swarmnet-worker\n"
        f"mkdir -p /tmp/image/bin; cd /tmp/image; cp /bin/busybox bin; echo {MARKER.decode()} >index.html\n"
        "touch public; tar -c . | docker import - busybox"
    )


def check_traffic(swarm: Swarm) -> None:
    """Wait until the container and the service reach each other by name, and the published port answers."""
    swarm.vm2.until(f"docker exec site {FETCH} http://web/ >/dev/null")
    task = "nsenter --target $(pgrep -nxf 'python3 -m http.server 80') --net"
    resolve = f"{task} --mount getent hosts site"
    address = swarm.vm1.until(resolve).split()[0]
    assert address == swarm.vm2.run(ADDRESS)
    assert swarm.vm1.until(f"{task} curl -fs -m 20 http://{address}/") == MARKER.decode()
    swarm.vm1.until(f"curl -fs -m 20 http://{swarm.vm2.address}:8081/public")


def test_a_docker_container_returns_with_its_address_after_a_reboot(installed: Swarm) -> None:
    manager, host = installed.vms
    if os.environ.get("FROM_DEB"):
        installed.on_both(lambda vm: vm.run("apt-get install ./next/swarmnet_*.deb"))
    manager.run(
        "swarmnet network create --attachable --opt encrypted apps\n"
        "swarmnet service create --quiet --detach --name web --network apps "
        "--constraint node.hostname==vm1 host python3 -m http.server 80"
    )
    install_docker(host)
    host.until("docker network inspect apps >/dev/null")
    with installed.wire.capture() as frames:
        host.run(
            "docker run -d --name site --restart always --network apps -p 8081:80 "
            "--security-opt apparmor=unconfined busybox busybox httpd -f"  # the VMs lack apparmor_parser
        )
        check_traffic(installed)
        address = host.run(ADDRESS)
        host.reboot()
        check_traffic(installed)
    assert host.run(ADDRESS) == address
    assert any(map(is_esp, frames))
    assert not [each for each in frames if is_plaintext(each) or MARKER in each]
    units = "journalctl --no-pager --output cat _PID=1 --grep 'docker.service|swarmnet|cycle' --boot"
    shutdown, boot = host.run(f"{units} -1"), host.run(units)
    assert shutdown.rindex("Stopped docker.service") < shutdown.rindex("Stopping swarmnet-worker.service")
    assert boot.index("Started swarmnet-worker.service") < boot.index("Starting docker.service")
    assert "ordering cycle" not in boot
