"""Containers as a runtime would make them: a process in a new network namespace, and CNI calls."""

import json
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count

from tests.explore.driver.failure import Stuck
from tests.explore.model.state import ATTACHED, Endpoint

from swarmnet.lab import Lab


@dataclass
class _Container:
    id: str
    host: str
    process: subprocess.Popen[bytes]
    addresses: dict[str, list[str]] = field(default_factory=dict)

    @property
    def namespace(self) -> str:
        return f"/proc/{self.process.pid}/ns/net"


class Containers:
    def __init__(self, lab: Lab, server: Sequence[str]) -> None:
        self._lab, self._server = lab, server
        self._running: dict[str, _Container] = {}
        self._numbers = count(1)

    def endpoints(self) -> list[Endpoint]:
        return [
            Endpoint(each.id, name, ATTACHED, each.host, dict(each.addresses), each.namespace)
            for name, each in self._running.items()
            if each.addresses
        ]

    def connect(self, name: str, host: str, network: str, port: str) -> None:
        if name not in self._running:
            self._start(name, host)
        mappings = [{"hostPort": int(port[:4]), "protocol": port[5:], "containerPort": 80}] if port else []
        result = json.loads(self._call("ADD", name, network, runtimeConfig={"portMappings": mappings}))
        self._running[name].addresses[network] = [each["address"].split("/")[0] for each in result["ips"]]

    def disconnect(self, name: str, network: str) -> None:
        self._call("DEL", name, network)
        del self._running[name].addresses[network]

    def end(self, name: str) -> None:
        with self._running.pop(name).process as process:
            process.kill()

    def _start(self, name: str, host: str) -> None:
        id_ = f"{name}-{next(self._numbers)}"
        argv = ["unshare", "--net", "sh", "-c", 'ip link set lo up; echo; exec "$@"', "sh", *self._server]
        process = self._lab.popen(host, argv, env={"SWARMNET_TASK_ID": id_}, stdout=subprocess.PIPE)
        process.stdout.readline()
        self._running[name] = _Container(id_, host, process)

    def _call(self, command: str, name: str, network: str, **more: object) -> str:
        container = self._running[name]
        variables = {
            "CNI_COMMAND": command,
            "CNI_CONTAINERID": container.id,
            "CNI_IFNAME": f"e{network}",
            "CNI_NETNS": container.namespace,
            "CNI_PATH": "/run",
            "CNI_ARGS": f"SWARMNET_NAME={name}",
        }
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        plugin = self._lab.popen(container.host, ["swarmnet-cni"], env=variables, text=True, **pipes)
        config = {"cniVersion": "1.0.0", "name": network, "type": "swarmnet", **more}
        output, _ = plugin.communicate(json.dumps(config))
        if plugin.returncode:
            raise Stuck("commands_succeed", f"CNI {command} of {name} on {network}: {output}")
        return output
