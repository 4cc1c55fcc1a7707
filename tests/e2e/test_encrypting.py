"""Real daemons encrypt a running network without loss, and report it only when plaintext is impossible."""

import itertools
import json
import socket
from contextlib import contextmanager, suppress
from functools import partial

import pytest
from tests.e2e.labs import address, run_cli_on, sandbox_namespace
from tests.e2e.test_encrypted_swarm import PatientSwarm
from tests.kernel.traffic import MARKER, Traffic
from tests.support.waiting import eventually

from swarmnet.core.errors import OutcomeUnknown, Unavailable
from swarmnet.core.limits import ENCRYPTED_PORT_FIRST
from swarmnet.lab import running
from swarmnet.worker.network.overlay.namespaces import in_namespace_at

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(1800)]
ESP, ESP_IN_UDP = "-p esp", "-p udp --dport 4500"
STACK = """
services:
  web: {image: host, command: sleep infinity, networks: [net], deploy: {mode: global}}
networks:
  net: {driver_opts: {%s}}
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with running(managers=1, workers=3, logs=tmp_path_factory.mktemp("logs")) as made:
        yield made


@pytest.fixture
def swarm(lab):
    made = PatientSwarm(lab)
    made.clear()
    made.ask("swarm update --dispatcher-heartbeat 60s")  # a restart must not count as a failure
    eventually(lambda: made.shorten_retire_grace() is None, ignoring=(OutcomeUnknown, Unavailable))
    return made


def open_in(path, family, kind, protocol=0):
    with in_namespace_at(path):
        return socket.socket(family, kind, protocol)


def traffic_of(swarm, service, mtu=1450):
    """Return traffic between all tasks of a global service."""
    eventually(lambda: len(swarm.running_tasks(service)) == len(swarm.lab.of_kind("worker")), "all tasks run")
    swarm.ask("node wait --timeout 300s")
    traffic, lab = Traffic(mtu), swarm.lab
    for pair in itertools.permutations(swarm.running_tasks(service), 2):
        paths = (lab.network_namespace(lab.host(each["Node"]), sandbox_namespace(each)) for each in pair)
        traffic.add(*(partial(open_in, each) for each in paths), address(pair[1]))
    return traffic


def sends_plaintext(lab, traffic):
    """Report whether a task's payload is visible at any worker's interface."""
    namespaces = (lab.network_namespace(each) for each in lab.of_kind("worker"))
    taps = [open_in(each, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) for each in namespaces]
    frames = []
    traffic.exchange()
    for tap in taps:
        with tap, suppress(BlockingIOError):
            while True:
                frames.append(tap.recvfrom(1 << 16, socket.MSG_DONTWAIT))
    sent = [frame for frame, (link, _, direction, *_) in frames if (link, direction) == ("eth0", 4)]
    assert sent
    return any(MARKER in each for each in sent)


def inspect(swarm, network):
    return json.loads(swarm.ask(f"network inspect {network}"))[0]


def wait_for(swarm, network, phase, *hosts):
    """Wait until the encryption is in `phase`, and waits for exactly these hosts."""

    def state():
        found = inspect(swarm, network).get("Encrypting", {})
        return found.get("Phase"), [each["Hostname"] for each in found.get("WaitingFor", ())]

    eventually(lambda: state() == (phase, list(hosts)), f"{phase} waits for {hosts}")


def status(swarm):
    return " ".join(run_cli_on(swarm.lab, "m1", "status").out.split())


@contextmanager
def blocked(lab, host, match):
    """Drop the matching packets that arrive at a host, also after their decryption."""

    def change(verb):
        lab.run(
            host, f"iptables-legacy -w -t mangle {verb} PREROUTING {match} -j DROP".split()
        ).check_returncode()

    change("-I")
    try:
        yield
    finally:
        change("-D")


def create_web(swarm, network_options="", service_options=""):
    swarm.ask(f"network create {network_options} net")
    swarm.ask(
        f"service create -q --name web --mode global --network net {service_options} host sleep infinity"
    )


def identities(swarm):
    return {(each["ID"], each["Addresses"]) for each in swarm.running_tasks("web")}


def test_nothing_is_lost_with_daemons_killed_in_each_phase(swarm):
    """One worker holds up each phase, while w2 and the manager are killed."""
    lab = swarm.lab
    swarm.ask("network create --opt encrypted other")  # it carries the path probes, so there is no fallback
    swarm.ask("service create -q --name other --mode global --network other host sleep infinity")
    create_web(swarm, "--opt policy=enforce", "--allow-from web:7100-7200 --allow-from web:7100-7200/udp")
    port = ENCRYPTED_PORT_FIRST + inspect(swarm, "net")["Index"]

    def kill_daemons(phase, holder):
        for host in ("w2", "m1"):
            wait_for(swarm, "net", phase, holder)
            lab.kill(host)
            lab.start(host)
        wait_for(swarm, "net", phase, holder)

    with traffic_of(swarm, "web") as traffic:
        before = identities(swarm)
        assert sends_plaintext(lab, traffic)
        with traffic.flowing():
            with blocked(lab, "w1", f"-p udp --dport {port}"):
                swarm.ask("network update --opt encrypted --detach net")
                kill_daemons("prepare", "w1")
                lab.partition(["w3"], ["managers"])
            wait_for(swarm, "net", "switch", "w3")
            lab.kill("w3")
            lab.heal()
            kill_daemons("switch", "w3")
            lab.kill("w1")
            lab.start("w3")
            kill_daemons("retire", "w1")
            assert "network net is not encrypted yet (retire): w1 has not applied" in status(swarm)
            lab.start("w1")
            assert "net: done: no node sends or accepts plaintext" in swarm.ask(
                "network update --opt encrypted net"
            )
        assert (sends_plaintext(lab, traffic), identities(swarm)) == (False, before)
        with traffic.flowing():
            swarm.ask("key rotate --network net")
    assert "cannot be turned off" in run_cli_on(lab, "m1", "network update --opt encrypted=false net").err


def test_switch_waits_for_a_blocked_port_and_then_uses_the_fallback(swarm):
    lab = swarm.lab
    create_web(swarm)
    with traffic_of(swarm, "web") as traffic, blocked(lab, "w1", ESP):
        with traffic.flowing():
            with blocked(lab, "w1", ESP_IN_UDP):
                swarm.ask("network update --opt encrypted --detach net")
                wait_for(swarm, "net", "prepare", "w1")
                assert "w1 has no probe yet from w" in status(swarm)
                swarm.ask("network update --opt encrypted=false net")
                swarm.ask("node wait --timeout 300s")
                assert lab.run("w1", ["ip", "xfrm", "state"]).stdout == ""
            swarm.ask("network update --opt encrypted net")
        assert not sends_plaintext(lab, traffic)
        assert "is sent in UDP port 4500" in status(swarm)


def test_stack_is_encrypted_and_stays_so_after_an_older_backup_is_restored(swarm, tmp_path):
    lab, file, backup, phrase = swarm.lab, tmp_path / "stack.yml", tmp_path / "backup", tmp_path / "phrase"
    file.write_text(STACK % "")
    swarm.ask(f"stack deploy -c {file} shop")
    phrase.write_text("correct horse battery staple\n")
    with traffic_of(swarm, "shop_web") as traffic:
        swarm.ask(f"swarm backup {backup} --passphrase-file {phrase}")
        file.write_text(STACK % 'encrypted: ""')
        with traffic.flowing():
            assert "Encrypting network shop_net" in swarm.ask(f"stack deploy -c {file} shop")
        assert not sends_plaintext(lab, traffic)
        lab.kill("m1")
        lab.run("m1", ["rm", "-r", "/var/lib/swarmnet/manager"]).check_returncode()
        lab.kill("w1")
        lab.start("m1")
        restored = swarm.ask(f"swarm restore {backup} --keep-workers --passphrase-file {phrase}")
        assert "not encrypted in this backup: shop_net" in restored
        lab.start("w1")
        eventually(lambda: inspect(swarm, "shop_net")["Encrypted"], "it is encrypted again")
        swarm.ask("node wait --timeout 300s")
        assert not sends_plaintext(lab, traffic)
    for host in ("w1", "w2", "w3"):
        assert "refusing to turn off" in (lab.logs / f"{host}.log").read_text()


def test_worker_that_missed_the_change_is_named_until_it_returns(swarm):
    lab = swarm.lab
    create_web(swarm)
    eventually(lambda: len(swarm.running_tasks("web")) == 3, "all tasks run")
    swarm.ask("swarm update --dispatcher-heartbeat 10s")
    swarm.ask("node wait --timeout 300s")
    lab.kill("w3")
    named = "w3 is down, and may still send plaintext"
    for command in ("network update --opt encrypted net", "encryption verify net"):
        result = run_cli_on(lab, "m1", command)
        assert (result.status, named in result.err) == (1, True), result
    assert f"problem plaintext network net is not encrypted yet (incomplete): {named}" in status(swarm)
    assert not inspect(swarm, "net")["Encrypted"]
    lab.start("w3")
    eventually(lambda: inspect(swarm, "net")["Encrypted"], "w3 has caught up")


def test_plaintext_of_a_removed_worker_is_reported_until_it_leaves(swarm):
    """This test comes last, because w3 does not join again."""
    lab = swarm.lab
    create_web(swarm)
    eventually(lambda: len(swarm.running_tasks("web")) == 3, "all tasks run")
    swarm.ask("swarm update --dispatcher-heartbeat 10s")
    swarm.ask("node wait --timeout 300s")
    tasks = {each["Node"]: each for each in swarm.running_tasks("web")}
    path = lab.network_namespace(lab.host("w3"), sandbox_namespace(tasks["w3"]))
    lab.kill("w3")
    assert "w3 is down" in run_cli_on(lab, "m1", "network update --opt encrypted net").err
    removal = run_cli_on(lab, "m1", "node rm w3")
    assert (removal.status, removal.out, "plaintext on network net" in removal.err) == (0, "w3\n", True)
    named = f"problem plaintext {lab.host('w3').address} sends plaintext of encrypted network net to w1"
    with open_in(path, socket.AF_INET, socket.SOCK_DGRAM) as sender:

        def is_reported():
            with suppress(OSError):  # once the task has lost its interface
                sender.sendto(MARKER, (address(tasks["w1"]), 514))
            return named in status(swarm)

        eventually(is_reported, "status names the sender")
        verified = run_cli_on(lab, "m1", "encryption verify --format {{.Verdict}} net")
        assert (verified.status, "IN CLEAR" in verified.out) == (1, True), verified
        for command in "network update --opt encrypted net", "encryption status":
            assert "sends plaintext of net" in run_cli_on(lab, "m1", command).err
        lab.start("w3")
        eventually(lambda: not is_reported(), "the report clears")
    swarm.ask("encryption verify net")
