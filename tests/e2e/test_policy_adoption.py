"""Learn a stack's policy while it is operated, enforce it, and operate it again without a failed request."""

import subprocess
import sys
from contextlib import contextmanager

import yaml
from tests.e2e.labs import Swarm
from tests.support.waiting import eventually

from swarmnet.lab import running

# Resolves every name to its own address, and accepts connections on two ports.
OUTSIDE = r"""
import select, socket, sys
address = sys.argv[1]
dns = socket.socket(type=socket.SOCK_DGRAM)
dns.bind((address, 53))
servers = [socket.create_server((address, port)) for port in (443, 873)]
print(flush=True)
while (ready := select.select([sys.stdin, dns, *servers], [], [])[0][0]) is not sys.stdin:
    if ready is not dns:
        ready.accept()[0].close()
        continue
    query, client = dns.recvfrom(512)
    question = query[12 : query.index(0, 12) + 5]
    count = int(question[-4:-2] == b"\0\1")
    record = bytes.fromhex("c00c 0001 0001 00000005 0004") + socket.inet_aton(address)
    header = query[:2] + bytes([0x81, 0x80, 0, 1, 0, count, 0, 0, 0, 0])
    dns.sendto(header + question + record * count, client)
"""
CALL = 'call() { busybox nc -w 5 $$1 $$2 -e true; echo "$$1 $$?" >> /mnt/requests; }; '


def write_stack(directory, outside):
    def service(script, **deploy):
        return {
            "image": "host",
            "command": ["sh", "-c", CALL + script],
            "networks": ["back"],
            "dns": [outside],
            "volumes": [f"{directory}:/mnt"],
            "deploy": {"labels": {"swarmnet.egress-policy": "learn"}, **deploy},
        }

    def server(grace, **deploy):
        check = {"test": "busybox nc 127.0.0.1 8000 -e true", "start_period": "1m", "start_interval": "200ms"}
        serving = service("trap '' TERM; exec busybox httpd -f -p 8000", update_config=quick, **deploy)
        return serving | {"healthcheck": check, "stop_grace_period": grace}

    quick, calls = {"monitor": "100ms"}, "call api 8000; call pay.example.test 443"
    services = {
        "web": service(
            f"trap '{calls}; exit' TERM; while :; do {calls}; sleep 0.1; done",
            replicas=0,
            update_config=quick,
        ),
        "api": server("3s", mode="global"),
        "db": server("100ms"),
    }
    job = service(f"call db 8000; call {outside} 873", mode="replicated-job")
    networks = {"back": {"driver_opts": {"encrypted": "false", "policy": "learn"}}}
    for name, each in (("shop", services), ("job", {"backup": job})):
        (directory / f"{name}.yml").write_text(yaml.safe_dump({"services": each, "networks": networks}))


@contextmanager
def outside_server(lab):
    address = lab.host("outside").address
    argv = [sys.executable, "-c", OUTSIDE, address]
    with lab.popen("outside", argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline()
        yield address


def update_and_drain(swarm):
    for name in ("db", "api", "web"):
        swarm.ask(f"service update -q --force shop_{name}")
    node = swarm.running_tasks("shop_web")[0]["Node"]
    swarm.ask(f"node update --availability drain {node}")
    eventually(lambda: not swarm.attached(node, "shop_back"), "the drained node has left the network")
    swarm.ask(f"node update --availability active {node}")
    eventually(
        lambda: [len(swarm.running_tasks(f"shop_{each}")) for each in ("web", "api", "db")] == [1, 2, 1],
        "all tasks run again",
    )


def test_learned_policy_is_enforced_without_a_failed_request(tmp_path):
    requests = tmp_path / "shop/requests"
    requests.parent.mkdir()
    requests.touch()
    requests.chmod(0o666)
    with (
        running(managers=1, workers=2, hosts=["outside"], logs=tmp_path) as lab,
        outside_server(lab) as outside,
    ):
        swarm = Swarm(lab)
        write_stack(requests.parent, outside)
        for name in ("shop", "job"):
            swarm.ask(f"stack deploy --detach=false -c {requests.parent}/{name}.yml shop")
        swarm.ask("service scale shop_web=1")
        update_and_drain(swarm)

        suggested = lab.run("m1", ["sh", "-c", "swarmnet policy suggest shop_back | sh -e"])
        assert suggested.returncode == 0, suggested.stderr
        swarm.ask("network update --policy enforce shop_back")
        for name in ("web", "api", "db", "backup"):
            swarm.ask(f"service update -q --egress-policy enforce shop_{name}")
        assert {" ".join(row.split()) for row in swarm.ask("policy ls").splitlines()[1:]} == {
            "shop_back enforce shop_web shop_api 8000/tcp",
            "shop_back enforce shop_backup shop_db 8000/tcp",
            "@egress enforce shop_web pay.example.test 443/tcp",
            f"@egress enforce shop_backup {outside} 873/tcp",
            "@egress enforce shop_api - none",
            "@egress enforce shop_db - none",
        }

        learning = requests.read_text()
        swarm.ask("service update -q --force shop_backup")
        update_and_drain(swarm)
        successes = {f"{each} 0" for each in ("api", "db", "pay.example.test", outside)}
        assert set(learning.splitlines()) == successes
        assert set(requests.read_text().removeprefix(learning).splitlines()) == successes

        (web,) = swarm.running_tasks("shop_web")
        for target in (("db", "8000"), (outside, "873")):
            assert swarm.as_task(web, ["busybox", "nc", "-w", "1", *target, "-e", "true"]).returncode == 1
        denied = swarm.ask("network flows --format {{.Verdict}},{{.Source}},{{.Port}} shop_back").split()
        assert {"denied,shop_web,8000/tcp", "denied,shop_web,873/tcp"} <= set(denied)
