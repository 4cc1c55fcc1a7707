"""Bare network namespaces on lab hosts, attached through the CNI project's cnitool."""

import json
import shlex
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from tests.e2e.cli import run_cli
from tests.e2e.labs import Swarm
from tests.support.waiting import eventually

from swarmnet.lab import Lab

FOLDER: Final = "/run/cni"
"""The configurations, plugins and namespaces of all hosts, on the lab's own /run."""


def sh(lab: Lab, host: str, script: str) -> str:
    """Run a shell script on a host, assert that it succeeds, and return its output."""
    done = lab.run(host, ["sh", "-ec", script])
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def configure(lab: Lab, network: str, runtime: str = "cni") -> None:
    folder = f"{lab.root()}{FOLDER}"
    Path(folder, "swarmnet").unlink(missing_ok=True)  # the command cannot resolve a link below /proc/PID/root
    command = f"network configure --runtime {runtime} --config-dir {folder} --plugin-dir {folder} {network}"
    result = run_cli(tuple(command.split()), run_dir="/run/swarmnet", context="default")
    assert result.status == 0, result.err


def hide_result_cache(lab: Lab, *hosts: str) -> None:
    """Give each host its own cache for the CNI library, whose path is fixed."""
    Path("/var/lib/cni").mkdir(exist_ok=True)
    for host in hosts:
        sh(lab, host, "mount -t tmpfs none /var/lib/cni")


def attached(swarm: Swarm, network: str) -> dict[str, Any]:
    """Return the containers that `network inspect` lists, by name."""
    (document,) = json.loads(swarm.ask(f"network inspect {network}"))
    return {each["Name"]: each for each in document["Containers"].values()}


def prepare(swarm: Swarm) -> Swarm:
    """Create and configure the network `open`, with the service `web` on w2."""
    swarm.ask("network create --attachable open")
    options = "--network open --constraint node.hostname==w2"
    swarm.ask(f"service create -q --name web {options} host busybox httpd -f -p 8000")
    configure(swarm.lab, "open")
    hide_result_cache(swarm.lab, "w1", "w2")
    return swarm


def plugin(swarm: Swarm, command: str, namespace: str = "", **fields: object) -> dict[str, Any]:
    """Run the plugin on w1 without cnitool, which hides error codes."""
    config = shlex.quote(json.dumps({"cniVersion": "1.1.0", "name": "open", **fields}))
    variables = f"CNI_COMMAND={command} CNI_CONTAINERID=direct CNI_IFNAME=eth0 CNI_NETNS={namespace}"
    done = swarm.lab.run("w1", ["sh", "-c", f"echo {config} | {variables} {FOLDER}/swarmnet"])
    result = json.loads(done.stdout or "{}")
    assert done.returncode == ("code" in result), done.stderr
    return result


def wait_until_released(swarm: Swarm) -> None:
    eventually(lambda: not attached(swarm, "open"), "the endpoints are removed")
    leftovers = "grep -E ' /run/swarmnet/(netns/t-|containers/)' /proc/self/mounts || true"
    eventually(lambda: not sh(swarm.lab, "w1", leftovers), "w1 holds no container's namespace")


@dataclass
class Box:
    """A new network namespace that stands for a container."""

    lab: Lab
    host: str
    name: str
    network: str
    interface: str = "eth0"
    address: str = ""
    capabilities: dict[str, object] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.path = f"{FOLDER}/{self.name}.net"
        sh(self.lab, self.host, f"touch {self.path}; unshare --net={self.path} true")

    def command(self, verb: str, aliases: str = "") -> list[str]:
        arguments = f"IgnoreUnknown=1;SWARMNET_NAME={self.name}" + (
            aliases and f";SWARMNET_ALIASES={aliases}"
        )
        variables = f"NETCONFPATH={FOLDER} CNI_PATH={FOLDER}:/usr/lib/cni CNI_IFNAME={self.interface}"
        given = f"CNI_ARGS={arguments}", f"CAP_ARGS={json.dumps(self.capabilities)}"
        return ["env", *variables.split(), *given, "cnitool", verb, self.network, self.path]

    def cnitool(self, verb: str) -> subprocess.CompletedProcess[str]:
        return self.lab.run(self.host, self.command(verb))

    def add(self, aliases: str = "") -> Box:
        self.result = json.loads(sh(self.lab, self.host, shlex.join(self.command("add", aliases))))
        self.address = self.result["ips"][0]["address"].partition("/")[0]
        return self

    def delete(self) -> None:
        sh(self.lab, self.host, shlex.join(self.command("del")))

    def destroy(self) -> None:
        sh(self.lab, self.host, f"umount {self.path}; rm {self.path}")

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        return self.lab.run(self.host, command.split(), namespace=self.path)

    def links(self) -> dict[str, int]:
        """Return the index of each veth by name."""
        links = json.loads(self.run("ip -j link show type veth").stdout)
        return {each["ifname"]: each["ifindex"] for each in links if each}

    def resolve(self, name: str) -> list[str]:
        answer = self.run(f"busybox nslookup -type=a {name}. 127.0.0.11").stdout.partition("Name:")[2]
        return [line.split()[1] for line in answer.splitlines() if line.startswith("Address")]

    def pings(self, address: str) -> bool:
        return self.run(f"ping -c 1 -W 0.5 {address}").returncode == 0
