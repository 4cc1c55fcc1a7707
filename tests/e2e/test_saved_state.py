"""A worker's saved keys: an auditor can derive them, a restart keeps them, and a restore reuses none."""

import json
import re
import struct
import subprocess
import sys
from collections.abc import Iterator

import pytest
from tests.e2e import derive_esp_keys
from tests.e2e.cni import sh
from tests.e2e.labs import Swarm, run_cli_on
from tests.support.waiting import eventually

from swarmnet.lab import running

pytestmark = pytest.mark.kernel
_POLICIES = "ip -o xfrm policy list nosock | grep -v 'priority 999' | sort"  # lanes follow the probes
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
    swarm.ask("swarm update --dispatcher-heartbeat 60s")  # w1 restarts before it is marked down
    swarm.shorten_retire_grace()
    swarm.ask("network create --driver overlay --opt encrypted --opt lanes=2 net")
    swarm.ask("service create -q --name web --mode global --network net host sleep infinity")
    first, second = sorted(swarm.running_tasks("web"), key=lambda task: task["Node"])
    eventually(lambda: swarm.reaches(first, second), "the tasks reach each other")
    return first, second


def kernel_keys(swarm, host):
    """Return the SPI, key, direction and peer of each SA."""
    pattern = r"^src (\S+) dst ([\d.]+).* spi (0x\w+).* rfc4106\(gcm\(aes\)\) (0x\w+) 128"
    own, lines = swarm.lab.host(host).address, sh(swarm.lab, host, "ip -o xfrm state").splitlines()
    found = (re.search(pattern, line).groups() for line in lines)
    return {
        (spi, key, *(("to", to) if source == own else ("from", source))) for source, to, spi, key in found
    }


def assert_keys_are_derived(swarm, host, number):
    # Without site-packages and the environment, the program cannot import the product.
    command = [sys.executable, "-I", "-S", derive_esp_keys.__file__, swarm.lab.run_dir(host)]
    lines = map(str.split, subprocess.check_output(command, text=True).splitlines())
    derived = {tuple(each[:4]): each[5] for each in lines if int(each[4]) == number}
    needed = {sa: transport for sa, transport in derived.items() if transport != "udp"}
    assert sorted(needed.values()) == ["esp", "esp", "lane0", "lane0", "lane1", "lane1"]
    eventually(
        lambda: needed.keys() <= kernel_keys(swarm, host) <= derived.keys(), "the kernel has these keys"
    )
    return {key for _, key, *_ in needed}


def test_keys_derived_from_the_manual_are_the_kernels(swarm, tasks):
    def of_both_workers():
        return set().union(*(assert_keys_are_derived(swarm, host, epoch(swarm)) for host in ("w1", "w2")))

    first = of_both_workers()
    swarm.ask("key rotate --network net")
    assert len(first | of_both_workers()) == 12


def test_worker_without_managers_repairs_its_data_path_and_keeps_its_keys(swarm, tasks):
    keys, policies = kernel_keys(swarm, "w1"), run_on_w1(swarm, _POLICIES)
    swarm.lab.pause("m1")
    try:
        swarm.lab.kill("w1")
        run_on_w1(swarm, "ip xfrm policy flush")
        swarm.lab.start("w1")
        eventually(lambda: run_on_w1(swarm, _POLICIES) == policies, "the policies are back")
        assert keys <= kernel_keys(swarm, "w1")
        eventually(lambda: swarm.reaches(*tasks), "both ends accept the sequence numbers")
    finally:
        swarm.lab.resume("m1")
    eventually(lambda: " active" in run_cli_on(swarm.lab, "w1", "info").out, "w1 has a session")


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


def test_switched_network_stays_encrypted_after_an_older_backup_is_restored(swarm, tasks, tmp_path):
    def is_encrypted():
        return json.loads(swarm.ask("network inspect late"))[0]["Encrypted"]

    (tmp_path / "phrase").write_text("correct horse battery staple")
    backup = f"{tmp_path}/backup --passphrase-file {tmp_path}/phrase"
    swarm.ask("network create late")
    swarm.ask("service create -q --name one --network late --constraint node.hostname==w1 host sleep inf")
    swarm.ask(f"swarm backup {backup}")
    swarm.ask("network update --opt encrypted late")
    swarm.lab.kill("w1")
    run_on_w1(swarm, "rm /run/swarmnet/assignment")  # only the state directory knows of the switch
    swarm.ask("swarm leave --force")
    swarm.ask(f"swarm restore {backup} --keep-workers")
    assert not is_encrypted()
    swarm.lab.start("w1")
    eventually(is_encrypted, "w1's report has taken effect")
