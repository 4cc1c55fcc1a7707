"""The Debian package on a stock kernel under systemd. The tests share one swarm and run in this order."""

import hashlib
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from tests.vm.machine import Machine
from tests.vm.swarm import HERE, MARKER, NETWORK, Probe, Swarm
from tests.vm.traffic import no_failed_request
from tests.vm.wire import is_esp, is_plaintext

pytestmark = [pytest.mark.vm, pytest.mark.timeout(3600)]

CURL = "curl -fs -m 20 -o /dev/null"
MONITOR, MONITOR_MAC = "192.0.2.200", bytes.fromhex("5254000000c8")
FLUSH_FIREWALL = "nft flush ruleset"
FLUSH_XFRM_POLICIES = "ip xfrm policy flush"
FLUSH_XFRM_STATES = "ip xfrm state flush"


@contextmanager
def pinging(first: Probe, second: Probe, options: str = "") -> Iterator[None]:
    """Assert that the block loses no ping from one task to the other."""
    ping = first.ping(second, f"-i 0.1 {options}")
    first.vm.run(f"systemd-run --quiet --collect --unit stream -p StandardOutput=truncate:/run/stream {ping}")
    try:
        first.vm.until("grep -q 'bytes from' /run/stream")
        yield
        replies = "grep -c 'bytes from' /run/stream"
        first.vm.until(f"[ $({replies}) -gt {int(first.vm.run(replies)) + 20} ]")
    finally:
        first.vm.run("systemctl stop stream")
    listed = first.vm.run("grep -Po 'bytes from .* icmp_seq=\\K[0-9]+(?= .*ms$)' /run/stream | xargs")
    answered = set(map(int, listed.split()))
    print(f"{len(answered)} of {max(answered)} pings answered")
    assert set(range(1, max(answered))) - answered == set()


@contextmanager
def lossless(swarm: Swarm) -> Iterator[None]:
    """Assert that the block loses no ping between the VMs' tasks, leaks no plaintext and replaces no task."""
    probes, tasks = swarm.probes(), swarm.task_pids()
    with pinging(*probes), swarm.wire.capture() as frames:
        yield
        swarm.wait_until_healthy()
    assert not any(map(is_plaintext, frames))
    assert swarm.task_pids() == tasks


def check_services(swarm: Swarm) -> None:
    """Wait for names, virtual IPs and published ports to work from both VMs."""
    for probe in swarm.probes():
        probe.vm.until(f"[ $({probe.inside('getent ahostsv4 tasks.web')} | grep -c STREAM) = 3 ]")
        probe.vm.until(f"for _ in $(seq 6); do {probe.inside(CURL)} http://web/; done")
    for client, server in (swarm.vms, swarm.vms[::-1]):
        client.until(f"for _ in $(seq 6); do {CURL} http://{server.address}:8080/; done")


def test_a_package_upgrade_loses_nothing(swarm: Swarm) -> None:
    """Runs first, so that with FROM_DEB all other tests see this checkout's package."""
    state = "dpkg-query -W swarmnet; systemctl show -P MainPID swarmnet-worker"
    before = [vm.run(state).splitlines() for vm in swarm.vms]
    with no_failed_request(swarm, *swarm.probes()), lossless(swarm):
        swarm.on_both(lambda vm: vm.run("apt-get install ./next/swarmnet_*.deb; sync"))
    for vm, old in zip(swarm.vms, before, strict=True):
        assert set(old).isdisjoint(vm.run(state).splitlines())
        assert vm.run("journalctl --no-pager _PID=1 | grep -c 'Watchdog timeout' || true") == "0"


def test_only_the_daemons_have_oom_protection_and_a_watchdog(swarm: Swarm) -> None:
    vm = swarm.vm1
    for unit in ("swarmnet-manager", "swarmnet-worker"):
        assert vm.run(f"cat /proc/$(systemctl show -P MainPID {unit})/oom_score_adj") == "-900"
        vm.until(f"[ $(systemctl show -P WatchdogUSec {unit}) = 30s ]")
    show = (
        "(cat /proc/self/oom_score_adj; env | grep -E WATCHDOG\\|NOTIFY_\\|LISTEN_; true) >>/srv/probe/score"
    )
    vm.run(
        "swarmnet service create --quiet --name scores --constraint node.hostname==vm1 "
        f"--mount type=bind,source=/srv/probe,target=/srv/probe --health-cmd '{show}-check' "
        f"--health-interval 5s host sh -c '{show}-task; exec sleep infinity'"
    )
    vm.run(f"swarmnet exec scores.1 sh -c '{show}-exec'; swarmnet service rm scores")
    for kind in ("task", "check", "exec"):
        assert vm.run(f"sort -u /srv/probe/score-{kind}") == "0"


def test_the_watchdog_restarts_a_hung_worker_and_its_tasks_survive(swarm: Swarm) -> None:
    _, probe = swarm.probes()
    lookup = probe.inside("env RES_OPTIONS='timeout:1 attempts:1' getent ahostsv4 web")
    with lossless(swarm):
        probe.vm.until("[ $(systemctl show -P WatchdogUSec swarmnet-worker) = 30s ]")
        times = probe.vm.run(
            "kill -STOP $(systemctl show -P MainPID swarmnet-worker); echo $EPOCHREALTIME\n"
            f"until {lookup} >/dev/null; do :; done; echo $EPOCHREALTIME"
        )
        probe.vm.until("systemctl is-active swarmnet-worker")
    hung_at, answered_at = map(float, times.split())
    print(f"lookups worked again {answered_at - hung_at:.1f} s after the worker hung")
    assert answered_at - hung_at < 45
    events = probe.vm.run("journalctl --no-pager --output cat _PID=1 UNIT=swarmnet-worker.service")
    assert "Watchdog timeout" in events
    assert "code=killed, status=9/KILL" in events


def test_traffic_between_tasks_is_esp(swarm: Swarm) -> None:
    first, second = swarm.probes()
    for vm in swarm.vms:
        assert "rt ipsec missing" in vm.run("nft list table inet swarmnet")
    bulk = MARKER * (1 << 19)
    second.vm.run(f"python3 -c \"print(end='{MARKER.decode()}' * {bulk.count(MARKER)})\" >/srv/probe/bulk")
    second.vm.run("chmod a+r /srv/probe/bulk")
    with swarm.wire.capture() as frames:
        for size in (56, 8000):
            assert " 5 received" in first.vm.run(first.ping(second, f"-q -c 5 -i 0.2 -W 20 -s {size}"))
        assert sum(map(is_esp, frames)) >= 20
        # Bulk TCP takes the kernel's segmentation offload path, which pings do not.
        digest = first.vm.run(first.inside(f"curl -fsS http://{second.address}:8000/bulk") + " | md5sum")
    assert digest.split()[0] == hashlib.md5(bulk, usedforsecurity=False).hexdigest()
    assert sum(len(each) for each in frames if is_esp(each)) > len(bulk)
    assert not [each for each in frames if is_plaintext(each) or MARKER in each]


def test_names_virtual_ips_and_published_ports_work(swarm: Swarm) -> None:
    check_services(swarm)
    probe, _ = swarm.probes()
    virtual_ip = probe.vm.run(probe.inside("getent hosts web")).split()[0]
    assert virtual_ip not in probe.vm.run(probe.inside("getent hosts tasks.web")).split()


def test_a_denied_connection_is_listed_by_service_name(swarm: Swarm) -> None:
    first, second = swarm.probes()
    fetch = first.inside(f"{CURL} --connect-timeout 5 http://{second.address}:8000/")
    swarm.vm1.run("swarmnet service update --quiet --allow-from-add probe:80 web")
    swarm.vm1.run(f"swarmnet network update --policy enforce {NETWORK}")
    try:
        first.vm.until(f"! {fetch}")
        for probe in (first, second):
            probe.vm.until(f"for _ in $(seq 6); do {probe.inside(CURL)} http://web/; done")
            probe.vm.until(f"for _ in $(seq 6); do {CURL} http://{first.vm.address}:8080/; done")
        listed = swarm.vm1.run(f"swarmnet network flows {NETWORK}")
        print(listed)
        flows = [line.split()[:4] for line in listed.splitlines()]
        assert ["probe", "probe", "8000/tcp", "denied"] in flows
        assert ["probe", "web", "80/tcp", "allowed"] in flows
    finally:
        swarm.vm1.run(f"swarmnet network update --policy off {NETWORK}")
    first.vm.until(fetch)


def test_a_key_rotation_loses_nothing(swarm: Swarm) -> None:
    spis = "ip xfrm state | grep -Po 'spi \\K\\S+'"
    before = swarm.vm2.run(spis).split()
    with lossless(swarm):
        swarm.vm1.run(f"swarmnet key rotate --network {NETWORK}")
    assert set(swarm.vm2.run(spis).split()) - set(before)


def test_encrypting_a_running_network_loses_nothing(swarm: Swarm) -> None:
    swarm.vm1.run("swarmnet network create --subnet 10.99.0.0/24 --opt policy=enforce late")
    create = "swarmnet service create --quiet --name late --mode global --network late --allow-from late"
    swarm.vm1.run(f"{create} host sleep 7777")
    address = "nsenter --target $pid --net ip -o address show to 10.99.0.0/24 | grep -Po 'inet \\K[0-9.]+'"
    found = (vm.until(f"pid=$(pgrep -xf 'sleep 7777'); echo $pid; {address}").split() for vm in swarm.vms)
    first, second = (Probe(vm, int(pid), ip) for vm, (pid, ip) in zip(swarm.vms, found, strict=True))
    first.vm.until(first.ping(second, "-c 1 -W 5"))
    with pinging(first, second, "-s 1422"):
        swarm.vm1.run("swarmnet network update --opt encrypted late")
    with swarm.wire.capture() as frames:
        first.vm.run(first.ping(second, "-c 3 -i 0.2 -W 20"))
    assert (any(map(is_esp, frames)), any(MARKER in each for each in frames)) == (True, False)
    swarm.vm1.run("swarmnet service rm late")
    swarm.vm1.until("swarmnet network rm late")


def test_restarts_of_the_daemons_lose_nothing(swarm: Swarm) -> None:
    since = swarm.vm2.run("date +@%s")
    with lossless(swarm):
        swarm.vm1.run("systemctl restart swarmnet-manager")
        swarm.wait_until_healthy()
        swarm.vm1.run("systemctl restart swarmnet-worker")
        swarm.vm2.run("systemctl restart 'swarmnet-*'")
    assert "left-over" not in swarm.vm2.run(f"journalctl --no-pager --since {since} -u swarmnet-worker")


def test_memory_cpu_and_pid_limits_hold(swarm: Swarm) -> None:
    worker = "systemctl show -P MainPID swarmnet-worker"
    before = [vm.run(worker) for vm in swarm.vms]
    swarm.vm1.run(
        "swarmnet service create --quiet --detach --name hog --restart-condition none "
        "--limit-memory 48M --limit-cpu 0.2 --limit-pids 10 "
        "--mount type=bind,source=/srv/probe,target=/srv/probe host python3 /srv/probe/hog.py"
    )
    got = json.loads(swarm.vm1.until("swarmnet service logs --raw hog | grep forks"))
    swarm.vm1.run("swarmnet service rm hog")
    assert (got["small"], got["large"]) == (0, -9)
    assert [vm.run(worker) for vm in swarm.vms] == before
    assert got["cpu"] < 0.25
    assert 0 < got["forks"] < 10


def test_a_flushed_ruleset_exposes_no_task_while_the_worker_is_stopped(swarm: Swarm) -> None:
    for probe, neighbour in zip(swarm.probes(), swarm.vms[::-1], strict=True):
        address = probe.vm.run(f"nsenter --target {probe.pid} --net ip -o route get 192.0.2.254")
        address = re.search(r"src (\S+)", address)[1]
        probe.vm.run("systemctl stop swarmnet-worker; systemctl reload nftables")
        neighbour.run(f"ip route add {address}/32 via {probe.vm.address}")
        before = probe.echo_requests()
        with swarm.wire.capture() as frames:
            neighbour.attempt(f"ping -q -c 3 -i 0.2 -W 3 -p {MARKER.hex()} {address}")
            fetched = neighbour.attempt(f"curl -fs -m 5 -o /dev/null http://{address}:8000/")
        received = probe.echo_requests() - before
        neighbour.run(f"ip route del {address}/32")
        probe.vm.run("systemctl start swarmnet-worker")
        assert sum(MARKER in each for each in frames) >= 3, "the neighbour's pings must arrive at the host"
        assert (received, fetched.status != 0) == (0, True)
    swarm.wait_until_healthy()
    check_services(swarm)


def send_pings(swarm: Swarm, sender: Probe, receiver: Probe) -> list[bytes]:
    """Return the frames on the wire while one task pings the other."""
    with swarm.wire.capture() as frames:
        assert (
            "3 packets transmitted" in sender.vm.attempt(sender.ping(receiver, "-q -c 3 -i 0.2 -W 3")).output
        )
    return frames


def count_accepted(swarm: Swarm, receiver: Probe, frames: list[bytes]) -> int:
    """Put frames on the wire, and return how many echo requests the receiving task got."""
    before = receiver.echo_requests()
    for frame in frames:
        swarm.wire.send(receiver.vm.number, frame)
    sender = swarm.vms[2 - receiver.vm.number]
    sender.run(f"ping -q -c 1 -W 60 {receiver.vm.address}")  # queued behind the frames
    return receiver.echo_requests() - before


def test_replayed_esp_frames_are_not_delivered(swarm: Swarm) -> None:
    first, second = swarm.probes()
    replays = "grep -Po 'XfrmInStateSeqError\\s+\\K[0-9]+' /proc/net/xfrm_stat"
    for sender, receiver in ((first, second), (second, first)):
        before = receiver.echo_requests()
        frames = send_pings(swarm, sender, receiver)
        assert receiver.echo_requests() - before == 3
        recorded = [each for each in frames if is_esp(each) and each[5] == receiver.vm.number]
        dropped = int(receiver.vm.run(replays))
        assert count_accepted(swarm, receiver, recorded) == 0
        # The control: the frames arrived, and it was the replay window that dropped them.
        assert int(receiver.vm.run(replays)) - dropped >= len(recorded) >= 3


def wait_for_guards(swarm: Swarm) -> None:
    swarm.on_both(
        lambda vm: vm.until("nft list table inet swarmnet >/dev/null; ip xfrm policy | grep -c block")
    )
    swarm.probes()


def test_either_guard_alone_keeps_plaintext_off_the_wire_and_out_of_tasks(swarm: Swarm) -> None:
    first, second = swarm.probes()
    directions = (first, second), (second, first)
    recorded: dict[Probe, list[bytes]] = {}
    # The control: without both guards plaintext leaves, and is accepted when it is sent again.
    with swarm.frozen_workers():
        swarm.on_both(lambda vm: vm.run(f"{FLUSH_FIREWALL}; {FLUSH_XFRM_POLICIES}"))
        for sender, receiver in directions:
            frames = filter(is_plaintext, send_pings(swarm, sender, receiver))
            recorded[receiver] = [each for each in frames if MARKER in each and each[5] == receiver.vm.number]
            assert count_accepted(swarm, receiver, recorded[receiver]) == 3
    for removal in (
        FLUSH_FIREWALL,
        f"{FLUSH_FIREWALL}; {FLUSH_XFRM_STATES}",
        f"{FLUSH_XFRM_POLICIES}; {FLUSH_XFRM_STATES}",
    ):
        wait_for_guards(swarm)
        with swarm.frozen_workers():
            swarm.on_both(lambda vm, removal=removal: vm.run(removal))
            for sender, receiver in directions:
                frames = send_pings(swarm, sender, receiver)
                assert not [each for each in frames if is_plaintext(each) or MARKER in each], removal
                assert count_accepted(swarm, receiver, recorded[receiver]) == 0, removal
    wait_for_guards(swarm)
    swarm.wait_until_healthy()


@pytest.mark.parametrize("number", [2, 1], ids=["worker", "manager"])
def test_a_reboot_stops_tasks_in_order_and_the_swarm_recovers(swarm: Swarm, number: int) -> None:
    probes = swarm.probes()
    vm, peer = probes[number - 1].vm, probes[2 - number]
    vm.write("/srv/probe/peer", peer.address)
    vm.run("rm -f /srv/probe/events")
    with no_failed_request(swarm, peer):
        vm.reboot()
        swarm.wait_until_healthy()
    assert vm.run("cat /srv/probe/events").splitlines() == ["SIGUSR1", "name resolved", "peer answered"]
    shutdown = vm.run("journalctl --no-pager --boot -1 --output cat _PID=1 | grep -E '^(Stopp|Unmount)'")
    for later in (
        "Stopping systemd-networkd.service",
        "Stopping nftables.service",
        "Unmounting packages.mount",
    ):
        assert shutdown.index("Stopped swarmnet-shutdown.service") < shutdown.index(later)
    check_services(swarm)
    assert "may be outdated" not in vm.run("journalctl --no-pager --boot --priority info -u swarmnet-manager")


def test_the_swarm_recovers_from_a_power_cut_of_both_hosts(swarm: Swarm) -> None:
    for vm in swarm.vms:
        vm.cut_power()
    with swarm.wire.capture() as frames:
        for vm in swarm.vms:
            vm.power_on()
        swarm.on_both(Machine.wait_for_boot)
        swarm.wait_until_healthy()
        check_services(swarm)
    assert not any(map(is_plaintext, frames))
    swarm.vm1.run(f"swarmnet encryption verify {NETWORK}")


@contextmanager
def duplicated_esp(vm: Machine) -> Iterator[None]:
    """Copy the VM's ESP with `nft dup`, which user-mode-linux lacks, to a monitor that does not exist."""
    link = vm.run(f"ip -o route get {MONITOR} | grep -Po 'dev \\K\\S+'")
    vm.run(f"ip neighbour replace {MONITOR} lladdr {MONITOR_MAC.hex(':')} dev {link}")
    chain = f"type filter hook postrouting priority 0; ip protocol 50 dup to {MONITOR};"
    vm.run(f"nft 'table ip ids {{ chain mirror {{ {chain} }}; }}'")
    try:
        yield
    finally:
        vm.run("nft delete table ip ids")


def wait_for_offload_finding(vm: Machine, state: str, text: str) -> None:
    vm.until(f"{{ swarmnet doctor || true; }} | grep -E '^{state} +ESP offload:? +{text}'")


@pytest.mark.parametrize("is_loaded", [False, True], ids=["no module", "module loaded"])
def test_duplicated_traffic_repeats_no_nonce_by_default(swarm: Swarm, is_loaded: bool) -> None:
    """Follows a boot, so that the module is not loaded."""
    first, second = swarm.probes()
    swarm.on_both(lambda vm: vm.run("test ! -e /sys/module/esp4_offload"))
    if is_loaded:
        second.vm.run("modprobe esp4_offload")
        swarm.vm1.run("swarmnet key rotate")  # SAs that are older than the module do not use it
    wait_for_offload_finding(second.vm, "ok", "off")
    second.vm.run(f"python3 -c \"print(end='{MARKER.decode()}' * 65536)\" >/srv/probe/marked")
    second.vm.run("chmod a+r /srv/probe/marked")
    with duplicated_esp(second.vm), swarm.wire.capture() as frames:
        first.vm.run(first.inside(f"curl -fsS -o /dev/null http://{second.address}:8000/marked"))
    sent = [each for each in frames if is_esp(each)]
    assert sum(each[:6] == MONITOR_MAC for each in sent) > 100
    assert not [each for each in frames if is_plaintext(each) or MARKER in each]
    assert len({each[34:38] + each[42:50] for each in sent}) == len({each[34:] for each in sent})


def test_the_option_turns_offload_on_and_doctor_warns_about_duplication(swarm: Swarm) -> None:
    swarm.on_both(lambda vm: vm.run("echo SWARMNET_WORKER_OPTIONS=--esp-offload >>/etc/default/swarmnet"))
    with lossless(swarm):
        swarm.on_both(lambda vm: vm.run("systemctl restart swarmnet-worker"))
    swarm.on_both(lambda vm: wait_for_offload_finding(vm, "ok", "active"))
    with duplicated_esp(swarm.vm2):
        wait_for_offload_finding(swarm.vm2, "warning", "active, but")


def test_no_nonce_repeats_across_two_wraps_while_the_workers_are_frozen(swarm: Swarm) -> None:
    """Offloaded bulk TCP spans the first wrap, and pings pass the second. The workers then ask for keys."""
    first, second = swarm.probes()
    swarm.vm1.run("swarmnet key rotate")  # SAs that are older than the module do not use it
    swarm.on_both(lambda vm: vm.write("/run/advance.py", (HERE / "advance.py").read_text()))
    second.vm.run("head -c 2M /dev/zero >/srv/probe/zeros; chmod a+r /srv/probe/zeros")

    def advance(number: int) -> None:
        command = f"/opt/swarmnet/bin/python3 /run/advance.py {first.vm.address} {number}"
        swarm.on_both(lambda vm: vm.run(f"{command} {vm.address}"))

    with swarm.frozen_workers(), swarm.wire.capture() as frames:
        advance((1 << 32) - 200)
        first.vm.run(first.inside(f"{CURL} http://{second.address}:8000/zeros"))
        advance((2 << 32) - 3)
        second.vm.run(second.ping(first, "-q -c 6 -i 0.2 -W 5"))
    sent = [each[34:50] for each in frames if is_esp(each) and each[5] == first.vm.number]
    assert sum(each[4:8] == bytes(4) for each in sent) >= 1, "traffic continues after a wrap"
    assert sum(each[4:8] == b"\xff" * 4 for each in sent) <= 1
    assert len({each[:4] + each[8:] for each in sent}) == len(sent)
    second.vm.until("! ip xfrm state | grep 'oseq-hi 0x[12]'")


def test_a_purge_after_leaving_keeps_only_the_state_directory(swarm: Swarm) -> None:
    swarm.vm2.run("swarmnet swarm leave; apt-get purge -y swarmnet")
    left = swarm.vm2.attempt(
        "ls -d /run/swarmnet /sys/fs/cgroup/swarmnet /opt/swarmnet /var/lib/swarmnet 2>/dev/null || true\n"
        "pgrep -a -u nobody || true\n"
        "ip xfrm state; ip xfrm policy; { ip link; ip rule; nft list ruleset; } | grep -Ei 'sn-|swarmnet'"
    )
    assert left.output == "/var/lib/swarmnet"
