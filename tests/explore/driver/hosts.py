"""The disks, cgroups and addresses of hosts."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tests.explore.driver import waits
from tests.explore.driver.swarm import Swarm
from tests.support.faults import fill_disk, free_disk, move_to_own_disk

from swarmnet.api.v1 import control_pb2 as control

_SMALL_HOST: Final = "w1"
_DISK_BYTES: Final = 32 << 20


def prepare(swarm: Swarm) -> None:
    """Give a worker a disk that can be filled. Call this before any task exists."""
    swarm.lab.kill(_SMALL_HOST)
    move_to_own_disk(swarm.lab, swarm.lab.host(_SMALL_HOST), _DISK_BYTES)
    swarm.lab.start(_SMALL_HOST)


def hide_cgroups(swarm: Swarm, host: str) -> None:
    """Restart a worker without cgroups. Call this before any task exists."""
    swarm.lab.kill(host)
    swarm.shell(host, "mount -t tmpfs -o ro none /sys/fs/cgroup")
    swarm.lab.start(host)

    def claimed() -> list[str]:
        nodes = swarm.api.ListNodes(control.ListNodesRequest()).nodes
        rows = (row for e in nodes if e.node.hostname == host for row in e.node.capabilities.abilities)
        return [f"{host} reports {e.name}" for e in rows if e.available and e.name.endswith("-limit")]

    waits.until_none(swarm, "abilities_are_reported", claimed)


@contextmanager
def full_disk(swarm: Swarm) -> Iterator[None]:
    fill_disk(host := swarm.lab.host(_SMALL_HOST))
    try:
        yield
    finally:
        free_disk(host)


def change_address(swarm: Swarm, host: str, address: str) -> None:
    """Remove the host's address, add another, and wait until the managers know it."""
    script = f"ip -4 address flush dev eth0 scope global; ip address add {address}/24 dev eth0"
    swarm.shell(host, f'route=$(ip route show default); {script}; [ -z "$route" ] || ip route add $route')

    def unknown() -> list[str]:
        nodes = swarm.api.ListNodes(control.ListNodesRequest()).nodes
        known = [each.node.data_path_address for each in nodes if each.node.hostname == host]
        return [] if known == [address] else [f"{host} is known at {known}, not at {address}"]

    waits.until_none(swarm, "new_address_is_adopted", unknown)
