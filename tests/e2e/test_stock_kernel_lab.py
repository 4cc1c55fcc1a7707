"""The data path of a real host: ESP together with nftables, which user-mode-linux lacks."""

import re
import subprocess
import time
from itertools import islice
from pathlib import Path

import pytest
from tests.e2e.labs import PatientSwarm, address, sandbox_namespace
from tests.support.waiting import eventually

from swarmnet.cli.lab import qemu
from swarmnet.lab import running

pytestmark = pytest.mark.kernel
SERVER = "busybox httpd -h /etc -p 81 && exec busybox httpd -h /etc -p 80 -f"
COUNT_ESP = (
    "table ip test { chain c { type filter hook prerouting priority -500; ip protocol esp counter; }; }"
)


@pytest.fixture(scope="module")
def swarm(tmp_path_factory):
    """Servers on two ports, in a task and outside the swarm, and a client that may use only port 80."""
    with running(managers=1, workers=2, hosts=["out"], logs=tmp_path_factory.mktemp("logs")) as lab:
        swarm, outside = PatientSwarm(lab), lab.popen("out", ["sh", "-c", SERVER])
        swarm.ask("swarm update --dispatcher-heartbeat 60s")
        swarm.ask("network create --opt encrypted net")
        swarm.ask("network update --policy enforce net")
        create = "service create --detach --network net --constraint node.hostname=="
        egress = f"--egress-policy enforce --allow-to {lab.host('out').address}:80"
        swarm.ask(f"{create}w1 --name client {egress} host sleep infinity")
        swarm.ask(f"{create}w2 --name web --allow-from client:80 -p 8080:80 host sh -c '{SERVER}'")
        eventually(lambda: swarm.running_tasks("client") and swarm.running_tasks("web"), every_s=3)
        yield swarm
    outside.wait()


def fetch(host, port):
    return ["busybox", "timeout", "5", "busybox", "wget", "-Yoff", "-qO-", f"http://{host}:{port}/passwd"]


def answers(swarm, service, host, port):
    return "root:" in swarm.in_task(swarm.running_tasks(service)[0], fetch(host, port)).stdout


def test_virtual_ip_is_balanced_by_nftables_and_carried_by_esp(swarm):
    (client,), (web,) = swarm.running_tasks("client"), swarm.running_tasks("web")
    eventually(lambda: swarm.addresses_of("web", client), "the name resolves")
    (virtual_ip,) = swarm.addresses_of("web", client)
    assert virtual_ip != address(web)
    assert swarm.lab.run("w2", ["nft", COUNT_ESP]).returncode == 0
    eventually(lambda: answers(swarm, "client", virtual_ip, 80), "the virtual IP answers")
    assert re.search("packets [1-9]", swarm.lab.run("w2", ["nft", "list table ip test"]).stdout)
    assert "numgen" in swarm.in_task(client, ["nft", "list ruleset"]).stdout
    assert "table inet swarmnet" in swarm.lab.run("w1", ["nft", "list tables"]).stdout


def test_published_port_answers_on_the_other_worker(swarm):
    request = fetch(swarm.lab.host("w1").address, 8080)
    eventually(lambda: "root:" in swarm.lab.run("out", request).stdout, "the port answers")


@pytest.mark.parametrize("policy", ["network", "egress"])
def test_policy_passes_only_the_allowed_port(swarm, policy):
    server = address(swarm.running_tasks("web")[0]) if policy == "network" else swarm.lab.host("out").address
    eventually(lambda: answers(swarm, "web", server, 81), "the other port is open")
    eventually(lambda: answers(swarm, "client", server, 80), "the allowed port answers")
    assert not answers(swarm, "client", server, 81)


def lock_down(folder):
    """Do what lockdown=confidentiality does. Only a reboot ends it."""
    assert qemu._KERNEL_OPTIONS in Path("/proc/cmdline").read_text(), "run this in a lab's qemu"
    script = 'mount -t securityfs none "$0" && { grep -F "[$1]" "$0/lockdown" || echo $1 >"$0/lockdown"; }'
    subprocess.run(["unshare", "--mount", "sh", "-c", script, folder, "confidentiality"], check=True)


def test_worker_restarts_without_loss_in_lockdown(swarm, tmp_path):
    """Runs last, because the kernel stays locked."""
    lock_down(tmp_path)
    swarm.ask("network update --policy off net")
    swarm.ask("key rotate")
    (client,), (web,) = swarm.running_tasks("client"), swarm.running_tasks("web")

    def sas():
        listed = swarm.lab.run("w1", ["ip", "-s", "xfrm", "state"]).stdout
        assert set(re.findall(r"aead \S+ (\S+)", listed)) == {f"0x{'00' * 36}"}
        return set(re.findall(r"spi (0x\w+).*?add (\S+ \S+)", listed, re.DOTALL))

    eventually(lambda: swarm.reaches(client, web), "the policy is off")
    before, argv = sas(), ["sh", "-c", f"ping -i 0.1 {address(web)} & read _; kill $!"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with swarm.lab.popen("w1", argv, namespace=sandbox_namespace(client), **pipes) as ping:
        replies = (int(found[1]) for line in ping.stdout if (found := re.search(r"seq=(\d+) ttl", line)))
        assert next(replies) == 1
        started = time.monotonic()
        swarm.lab.stop("w1")
        swarm.lab.start("w1")
        swarm.ask("service create --name later --network net --constraint node.hostname==w1 host sleep 1d")
        sent = range(2, int((time.monotonic() - started) * 10) + 5)
        assert list(islice(replies, len(sent))) == list(sent)
    assert set() < sas() <= before  # the rotation may have retired the older ones
