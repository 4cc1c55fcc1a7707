"""Real Podman and Nomad on two lab hosts. `make test-runtimes` installs them. Nothing is pulled."""

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from tests.e2e.cni import FOLDER, hide_result_cache, sh
from tests.support.waiting import eventually

from swarmnet.lab import Lab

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
firewall_driver = "nftables"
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
[ -e cgroup.controllers ] || [ -e cpuset/cpuset.mems ] || { mkdir -p cpuset; echo 0 >cpuset/cpuset.mems; }
"""
"""Nomad reads the cpuset hierarchy of cgroup v1, which a lab's hosts lack unless they run an engine."""
AGENT: Final = """
data_dir = "/run/nomad-{host}"
bind_addr = "{address}"
disable_update_check = true
server {{
  enabled = {is_server}
  bootstrap_expect = 1
  heartbeat_grace = "10m"
}}
client {{
  enabled = true
  servers = ["{server}"]
  network_interface = "eth0"
  max_dynamic_port = 24095  # only ports that swarmnet reserves for UDP
  cpu_total_compute = 1000
  cni_path = "{folder}"
  cni_config_dir = "{folder}"
  options = {{
    "driver.allowlist" = "{driver}"
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
  }}
}}
consul {{
  auto_advertise = false
  client_auto_join = false
  server_auto_join = false
}}
plugin "{driver}" {{
  config {{
    {settings}
  }}
}}
"""


class Podman:
    """Podman on `hosts`, each with its own storage and with `networks` configured."""

    def __init__(self, lab: Lab, *networks: str, hosts: Sequence[str] = HOSTS) -> None:
        self._lab = lab
        for host in hosts:
            own = f"/run/podman-{host}"
            sh(lab, host, DROP_COVERED_MOUNTS)
            folders = f"--config-dir {own}/networks --plugin-dir {own}/plugins"
            for network in networks:
                sh(lab, host, f"swarmnet network configure --runtime podman {folders} {network}")
            Path(f"{lab.root()}{own}/conf").write_text(CONTAINERS_CONF.format(runtimes=RUNTIMES, own=own))

    def __call__(self, host: str, arguments: str) -> str:
        own = f"/run/podman-{host}"
        storage = f"--root {own}/root --runroot {own}/run --storage-driver vfs"
        return sh(self._lab, host, f"CONTAINERS_CONF={own}/conf {RUNTIMES}/bin/podman {storage} {arguments}")


class Nomad:
    """A Nomad server on w1 and a client on both hosts. `settings` configures each host's task driver."""

    def __init__(self, lab: Lab, folder: Path, driver: str, settings: Mapping[str, str]) -> None:
        self._lab, self._folder = lab, folder
        server = lab.host("w1").address
        self._url = f"http://{server}:4646"
        hide_result_cache(lab, *HOSTS)
        for host in HOSTS:
            own = {"host": host, "address": lab.host(host).address, "is_server": json.dumps(host == "w1")}
            config = folder / f"nomad-{host}.hcl"
            config.write_text(
                AGENT.format(server=server, folder=FOLDER, driver=driver, settings=settings[host], **own)
            )
            sh(lab, host, STAND_IN_CPUSET)
            log = config.with_suffix(".log")
            sh(lab, host, f"setsid {RUNTIMES}/bin/nomad agent -config {config} >{log} 2>&1 &")
        eventually(
            lambda: [each["Status"] for each in self.get("nodes") or ()] == ["ready", "ready"],
            "Nomad's clients are ready",
        )

    def __call__(self, arguments: str) -> str:
        return sh(self._lab, "w1", f"NOMAD_ADDR={self._url} {RUNTIMES}/bin/nomad {arguments}")

    def get(self, path: str) -> Any:
        """Return a document of Nomad's API, or None if the request fails."""
        return json.loads(sh(self._lab, "w1", f"busybox wget -qO- {self._url}/v1/{path} || echo null"))

    def run(self, name: str, groups: list[dict[str, object]]) -> None:
        file = self._folder / "job.json"
        file.write_text(json.dumps({"Job": {"ID": name, "TaskGroups": groups}}))
        self(f"job run -detach -json {file}")
