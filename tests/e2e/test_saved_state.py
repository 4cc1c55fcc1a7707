"""A worker whose machine is restored from a snapshot must not reuse its keys."""

from __future__ import annotations

import struct
from collections.abc import Iterator

import pytest
from tests.e2e.labs import Swarm
from tests.waiting import eventually

from swarmnet.lab import running

pytestmark = pytest.mark.kernel
_OWN_DEVICES = """
mkdir /run/devices && mount -t tmpfs devices /run/devices
for each in null zero full random urandom tty; do
    touch /run/devices/$each && mount --bind /dev/$each /run/devices/$each
done
for each in net pts shm; do
    [ ! -d /dev/$each ] || { mkdir /run/devices/$each && mount --rbind /dev/$each /run/devices/$each; }
done
ln -s pts/ptmx /run/devices/ptmx && ln -s /proc/self/fd /run/devices/fd
mount --rbind /run/devices /dev
"""
"""A script that gives the host a private /dev, so that other hosts do not see its VM clock."""


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with running(managers=1, workers=2, logs=tmp_path_factory.mktemp("logs")) as lab:
        yield Swarm(lab)


def set_vm_generation(swarm: Swarm, generation: int) -> None:
    """Write a VM generation counter to w1's /dev/vmclock0, as a hypervisor would."""
    page = struct.pack("<4sI16xQ72xQ", b"VCLK", 112, 1 << 8, generation)
    octets = "".join(f"\\{byte:03o}" for byte in page)
    run_on_w1(swarm, f"printf '{octets}' > /dev/vmclock0")


def run_on_w1(swarm: Swarm, script: str) -> str:
    result = swarm.lab.run("w1", ["sh", "-ec", script])
    assert result.returncode == 0, result.stderr
    return result.stdout


def epoch(swarm: Swarm) -> int:
    return next(int(row["Epoch"]) for row in swarm.rows("key ls") if row["Name"] == "net")


@pytest.fixture(scope="module")
def tasks(swarm: Swarm) -> tuple[dict[str, str], dict[str, str]]:
    """Two tasks on an encrypted network, one on each worker."""
    swarm.ask("swarm update --dispatcher-heartbeat 30s")  # w1 restarts before it is marked down
    swarm.ask("network create --driver overlay --opt encrypted net")
    swarm.ask("service create -q --name web --mode global --network net host sleep infinity")
    first, second = sorted(swarm.running_tasks("web"), key=lambda task: task["Node"])
    eventually(lambda: swarm.reaches(first, second), "the tasks reach each other")
    return first, second


@pytest.mark.timeout(300)
def test_a_host_that_boots_needs_no_new_epoch(swarm: Swarm, tasks: tuple[dict[str, str], ...]) -> None:
    """The disk may be a restored snapshot, but a new boot key gives new ESP keys, so no nonce is reused."""
    before = epoch(swarm)
    swarm.lab.kill("w1")
    file = "/run/swarmnet/pair.key"
    run_on_w1(swarm, f"ip xfrm state flush; truncate -s 32 {file}; head -c 16 /dev/zero >> {file}")
    run_on_w1(
        swarm, """sed -Ei 's/^\\["[0-9a-f]+"/["00"/' /run/swarmnet/ledger.json"""
    )  # also of another boot
    swarm.lab.start("w1")
    eventually(lambda: swarm.reaches(*tasks), "the tasks reach each other again")
    assert epoch(swarm) == before


@pytest.mark.timeout(300)
def test_networks_are_rekeyed_when_vm_generation_changes(
    swarm: Swarm, tasks: tuple[dict[str, str], ...]
) -> None:
    swarm.lab.kill("w1")
    run_on_w1(swarm, _OWN_DEVICES)
    set_vm_generation(swarm, 1)
    log = swarm.lab.logs / "w1.log"
    sessions = log.read_text().count("session established")
    swarm.lab.start("w1")
    eventually(lambda: log.read_text().count("session established") > sessions, "w1 is back")
    before = epoch(swarm)
    set_vm_generation(swarm, 2)
    eventually(lambda: epoch(swarm) > before, "there is a new key")
    eventually(lambda: swarm.reaches(*tasks), "the tasks reach each other again")
    assert log.read_text().count("restored from a saved state") == 1
