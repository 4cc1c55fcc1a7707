"""Containers that an earlier release's CNI plugin attaches, and that must live through the upgrade."""

from functools import partial
from pathlib import Path
from typing import Final

from tests.e2e.cni import FOLDER, Box, hide_result_cache, sh
from tests.faults.hitless.swarm import Swarm, eventually

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.lab import Lab

_NETWORK: Final = "attached"


class AttachedContainers:
    """One container on each worker, on an encrypted network. The earlier release's plugin stays in use."""

    def __init__(self, lab: Lab, swarm: Swarm, old_bin: Path) -> None:
        self._lab, self._swarm = lab, swarm
        request = control.CreateNetworkRequest(
            name=_NETWORK, options={"encrypted": ""}, attachable=True, request_id=_NETWORK
        )
        swarm.call("CreateNetwork", request)
        hosts = [each.name for each in lab.of_kind("worker")]
        options = f"--runtime cni --config-dir {FOLDER} --plugin-dir {FOLDER}"
        sh(lab, hosts[0], f"{old_bin}/swarmnet network configure {options} {_NETWORK}")
        hide_result_cache(lab, *hosts)
        self._boxes = [Box(lab, host, f"on-{host}", _NETWORK).add() for host in hosts]
        self._links = [each.links() for each in self._boxes]
        self.check()

    def check(self) -> None:
        """Raise ExperimentError unless each container resolves and reaches another at its first address."""
        for index, box in enumerate(self._boxes):
            peer = self._boxes[index - 1]
            eventually(partial(_reaches, box, peer), f"container {box.name} reaches {peer.name}")

    def rebuilt(self) -> int:
        """Count the containers whose interfaces were replaced."""
        return sum(box.links() != links for box, links in zip(self._boxes, self._links, strict=True))

    def add_and_delete(self) -> None:
        """Attach one more container beside the adopted ones, then detach them all."""
        self._boxes.append(Box(self._lab, self._boxes[0].host, "new", _NETWORK).add())
        self.check()
        for box in self._boxes:
            box.delete()
        eventually(lambda: not any(box.links() for box in self._boxes), "the containers lose their links")
        eventually(lambda: all(each.service_id for each in self._tasks()), "no container is listed")

    def _tasks(self) -> list[types.Task]:
        return list(self._swarm.call("ListTasks", control.ListTasksRequest()).tasks)


def _reaches(box: Box, peer: Box) -> bool:
    return box.resolve(peer.name) == [peer.address] and box.pings(peer.address)
