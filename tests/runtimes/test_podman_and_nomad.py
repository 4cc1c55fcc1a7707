"""Real Podman and Nomad on two lab hosts. `make test-runtimes` installs them. Nothing is pulled."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from tests.e2e.cni import FOLDER, attached, configure, hide_result_cache, sh
from tests.e2e.labs import Swarm, eventually, running

pytestmark = pytest.mark.runtimes

RUNTIMES: Final = Path(sys.prefix, "runtimes")
HOSTS: Final = ("w1", "w2")
CONTAINERS_CONF: Final = """
[containers]
default_ulimits = []
[engine]
cgroup_manager = "cgroupfs"
conmon_path = ["{runtimes}/bin/conmon"]
events_logger = "none"
helper_binaries_dir = ["{runtimes}/lib/podman"]
lock_type = "file"
runtime = "runc"
tmp_dir = "{own}/tmp"
[network]
firewall_driver = "none"
netavark_plugin_dirs = ["{own}/plugins"]
network_backend = "netavark"
network_config_dir = "{own}/networks"
"""
DROP_COVERED_MOUNTS: Final = """
mkdir -p /run/sys
mount --move /sys /run/sys
while mountpoint -q /sys; do umount --lazy /sys; done
mount --move /run/sys /sys
"""
"""runc would try to use the machine's cgroup mounts, which are listed on a lab's host but covered."""
STAND_IN_CPUSET: Final = """
cd /sys/fs/cgroup
[ -e cgroup.controllers ] || { mkdir -p cpuset; echo 0 >cpuset/cpuset.mems; }
"""
"""Nomad reads the cpuset hierarchy of cgroup v1, which a lab's hosts lack."""
AGENT: Final = """
data_dir = "/run/nomad-{host}"
bind_addr = "{address}"
disable_update_check = true
server {{
  enabled = {is_server}
  bootstrap_expect = 1
}}
client {{
  enabled = true
  servers = ["{server}"]
  network_interface = "eth0"
  cpu_total_compute = 1000
  cni_path = "{folder}"
  cni_config_dir = "{folder}"
  options = {{
    "driver.allowlist" = "raw_exec"
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
  }}
}}
consul {{
  auto_advertise = false
  client_auto_join = false
  server_auto_join = false
}}
plugin "raw_exec" {{
  config {{ enabled = true }}
}}
"""


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a root file system with busybox and a page."""
    made = tmp_path_factory.mktemp("root")
    shutil.copy("/bin/busybox", made)
    (made / "index.html").write_text("hello")
    return made


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with running(tmp_path_factory.mktemp("logs"), "--managers", "1", "--workers", "2") as lab:
        made = Swarm(lab)
        made.ask("network create --attachable apps")
        made.ask("service create -q --name web --network apps host busybox httpd -f -p 8000")
        yield made


def is_served(swarm: Swarm, name: str) -> bool:
    """Report whether the service's task can fetch the page from a container."""
    (task,) = swarm.running_tasks("web")
    return (
        swarm.as_task(task, ["timeout", "3", "busybox", "wget", "-qO-", f"http://{name}"]).stdout == "hello"
    )


def test_podman(swarm: Swarm, root: Path) -> None:
    lab = swarm.lab

    def podman(host: str, arguments: str) -> str:
        own = f"/run/podman-{host}"
        storage = f"--root {own}/root --runroot {own}/run --storage-driver vfs"
        return sh(lab, host, f"CONTAINERS_CONF={own}/conf {RUNTIMES}/bin/podman {storage} {arguments}")

    for host in HOSTS:
        own = f"/run/podman-{host}"
        sh(lab, host, DROP_COVERED_MOUNTS)
        folders = f"--config-dir {own}/networks --plugin-dir {own}/plugins"
        sh(lab, host, f"swarmnet network configure --runtime podman {folders} apps")
        Path(f"{lab.root()}{own}/conf").write_text(CONTAINERS_CONF.format(runtimes=RUNTIMES, own=own))
    busybox = f"--rootfs {root} /busybox"
    podman("w1", f"run -d --name site --network apps --network-alias www {busybox} httpd -f")
    eventually(lambda: is_served(swarm, "site"), "the service reaches the container")
    script = "/busybox wget -qO- http://www && /busybox nc -w 9 web 8000 -e /busybox true"
    assert podman("w2", f"run --rm --network apps {busybox} sh -c '{script}'") == "hello"
    address = podman("w1", "inspect -f '{{.NetworkSettings.Networks.apps.IPAddress}}' site").strip()
    assert attached(swarm, "apps")["site"]["IPv4Address"] == f"{address}/24"

    podman("w1", "network disconnect apps site")
    eventually(lambda: not attached(swarm, "apps"), "the endpoints are removed")
    for command in ("network connect apps site", "restart -t 0 site", "network reload site"):
        podman("w1", command)
        eventually(lambda: is_served(swarm, "site"), f"the container is reached after {command}")
    podman("w1", "kill site")
    eventually(lambda: not attached(swarm, "apps"), "the killed container's endpoint is removed")

    swarm.ask("network create closed")
    podman("w2", "network create --driver swarmnet closed")
    assert "only be used by a swarm service" in podman(
        "w2", f"run --rm --network closed {busybox} 2>&1 || true"
    )


def group(name: str, host: str, script: str) -> dict[str, object]:
    return {
        "Name": name,
        "Constraints": [{"LTarget": "${node.unique.name}", "Operand": "=", "RTarget": host}],
        "Networks": [{"Mode": "cni/apps", "CNI": {"Args": {"SWARMNET_ALIASES": name}}}],
        "Tasks": [
            {"Name": name, "Driver": "raw_exec", "Config": {"command": "/bin/sh", "args": ["-c", script]}}
        ],
    }


def test_nomad(swarm: Swarm, root: Path, tmp_path: Path) -> None:
    lab, server = swarm.lab, swarm.lab.host("w1").address
    nomad = f"env NOMAD_ADDR=http://{server}:4646 {RUNTIMES}/bin/nomad"
    configure(lab, "apps", "nomad")
    hide_result_cache(lab, *HOSTS)
    for host in HOSTS:
        settings = {"host": host, "address": lab.host(host).address, "is_server": json.dumps(host == "w1")}
        (tmp_path / f"{host}.hcl").write_text(AGENT.format(server=server, folder=FOLDER, **settings))
        sh(lab, host, STAND_IN_CPUSET)
        sh(lab, host, f"setsid {nomad} agent -config {tmp_path}/{host}.hcl >{tmp_path}/{host}.log 2>&1 &")
    nodes = f"busybox wget -qO- http://{server}:4646/v1/nodes || true"
    eventually(lambda: sh(lab, "w1", nodes).count('"ready"') == 2, "Nomad's clients are ready")

    # raw_exec tasks see the host's resolv.conf, so this one asks the resolver itself.
    find = "busybox nslookup -type=a back. 127.0.0.11 | sed -n 's/^Address: //p'"
    mirror = f"until a=$({find}); [ $a ] && busybox wget http://$a; do sleep 0.2; done; exec busybox httpd -f"
    groups = [group("back", "w1", f"exec busybox httpd -f -h {root}"), group("front", "w2", mirror)]
    (tmp_path / "job.json").write_text(json.dumps({"Job": {"ID": "shop", "TaskGroups": groups}}))
    sh(lab, "w1", f"{nomad} job run -detach -json {tmp_path}/job.json")
    eventually(lambda: is_served(swarm, "shop-front"), "the page passes through both allocations")
    assert attached(swarm, "apps").keys() == {"shop-back", "shop-front"}
    sh(lab, "w1", f"{nomad} job stop -detach shop")
    eventually(lambda: not attached(swarm, "apps"), "the endpoints are removed")
