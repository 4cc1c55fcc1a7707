"""Run the recipe under "WireGuard" in docs/underlay.md, on a server (m1) and in two homes (w1, w2)."""

import re
import shlex
from textwrap import dedent

import pytest
from tests.e2e.host_programs import REPOSITORY, HostPrograms
from tests.e2e.labs import PatientSwarm, address, run_cli_on
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.cli.lab import init_requests, profiles
from swarmnet.lab import running

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(3600)]

SECTION = (REPOSITORY / "docs/underlay.md").read_text().split("\n## WireGuard\n")[1].split("\n## ")[0]
KEYS, SERVER, HOME, UFW, OPTIONS, START, FORM = map(dedent, re.findall(r"(?m)(?:^ {7}.*\n)+", SECTION))
INIT, HEARTBEAT, JOIN, RECONNECT = FORM.splitlines()
NUMBERS = {"m1": 1, "w1": 2, "w2": 3}
ROUTERS = {"w1": "r1", "w2": "r2"}
DEFAULT_ROUTE = "ip route add default via 10.133.0.1"
ROUTER = """
ip link add lan up type veth peer name lan netns {pid}
ip address add 192.168.1.1/24 dev lan
sysctl -w net.ipv4.ip_forward=1
iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE --random
iptables -A FORWARD -p 50 -j DROP
iptables -A INPUT -i eth0 -j DROP
"""
BEHIND_ROUTER = """
ip address flush dev eth0; ip link set eth0 down
ip address add 192.168.1.2/24 dev lan; ip link set lan up
ip route add default via 192.168.1.1
"""
BULK_BYTES, MTU = 4_000_000, 1336
WEB = f"hostname >/tmp/name; head -c {BULK_BYTES} /dev/zero >/tmp/bulk; exec busybox httpd -f -h /tmp"


def numbered(text, host):
    return text.replace(".N", f".{NUMBERS[host]}")


class Hosts(PatientSwarm):
    """The lab's hosts, with stand-ins for their /etc/wireguard and for systemd."""

    def __init__(self, lab, folder):
        super().__init__(lab)
        self.folder, self.public = folder, lab.host("m1").address

    def sh(self, host, script):
        done = self.lab.run(host, ["sh", "-ec", script], timeout_s=TIMEOUT_S)
        assert done.returncode == 0, f"{host}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def says(self, command):
        return run_cli_on(self.lab, "m1", command).out

    def write_configurations(self):
        keys = {host: self.sh(host, KEYS).split() for host in NUMBERS}

        def filled(text, home):
            for role, host in (("SERVER", "m1"), ("HOME", home)):
                private, public = keys[host]
                text = text.replace(f"{role}_PRIVATE_KEY", private).replace(f"{role}_PUBLIC_KEY", public)
            return numbered(text, home).replace("198.51.100.5", self.public)

        files = {home: filled(HOME, home) for home in ROUTERS}
        files["m1"] = filled(SERVER, "w1") + filled(SERVER[SERVER.index("[Peer]") :], "w2")
        for host, text in files.items():
            (self.folder / host).mkdir(mode=0o700, parents=True)
            (self.folder / host / "wg0.conf").write_text(text)

    def start_unit(self, host, unit):
        if unit.startswith("wg-quick@"):
            self.sh(host, f"mount --bind {self.folder / host} /etc/wireguard; {unit.replace('@', ' up ')}")
        else:
            kind = unit.removeprefix("swarmnet-")
            variables = dict(each.split("=", 1) for each in shlex.split(numbered(OPTIONS, host)))
            self.lab.start(host, daemon=kind, options=variables[f"SWARMNET_{kind.upper()}_OPTIONS"].split())

    def systemctl(self, host, line):
        match line.split():
            case ["systemctl", "enable", "--now", unit]:
                self.start_unit(host, unit)
            case ["systemctl", "try-restart", *units]:
                for unit in (each for each in units if host == "m1" or each != "swarmnet-manager"):
                    kind = unit.removeprefix("swarmnet-")
                    self.lab.stop(host, daemon=kind, keep_sockets=kind == "worker")
                    self.start_unit(host, unit)
            case _:
                pytest.fail(f"the test cannot run {line!r}")

    def reboot_server(self, setup, *units):
        before = self.tasks()["m1"]["ID"]
        self.lab.power_off("m1")
        init_requests.ask(self.lab, [self.lab.host("m1")], "power-on")  # `boot` would start the daemons
        self.sh("m1", setup)
        for unit in units:
            self.start_unit("m1", unit)
        eventually(
            lambda: self.tasks()["m1"]["ID"] != before,
            "the server runs a task again",
            every_s=2,
            ignoring=(AssertionError, KeyError),
        )

    def tasks(self):
        return {each["Node"]: each for each in self.running_tasks("web")}

    def check_traffic(self, when):
        """Wait until all paths work, and return the ids of the homes' tasks."""

        def wait(condition, what):
            eventually(condition, f"{what} {when}", every_s=2)

        def output(task, script):
            return self.in_task(task, ["sh", "-c", script]).stdout

        def all_have_answered():
            fetch = f"for each in 1 2 3; do timeout 20 busybox wget -qO- {self.public}:8080/name || :; done"
            names.update(self.sh("client", fetch).split())
            return names == set(NUMBERS)

        wait(lambda: self.tasks().keys() == NUMBERS.keys(), "each host runs a task")
        tasks, names = self.tasks(), set()
        for near, far in ((tasks["w1"], address(tasks["w2"])), (tasks["w2"], address(tasks["w1"]))):
            ping = f"ping -c 1 -W 5 -M do -s {MTU - 28} {far}"
            wait(lambda near=near, ping=ping: " 1 received" in output(near, ping), "full-size packets pass")
            assert int(output(near, f"busybox wget -qO- {far}/bulk | wc -c")) == BULK_BYTES
        wait(all_have_answered, "the published port reaches every host")
        wait(lambda: run_cli_on(self.lab, "m1", "status").status == 0, "status is healthy")
        print("traffic passes", when)
        return [self.tasks()[each]["ID"] for each in ROUTERS]


@pytest.fixture
def hosts(tmp_path):
    others = ["client", *ROUTERS.values()]
    with running(managers=1, workers=2, hosts=others, with_worker=True, join=False, logs=tmp_path) as lab:
        made = Hosts(lab, tmp_path / "wireguard")
        made.sh("m1", DEFAULT_ROUTE)
        for home, router in ROUTERS.items():
            made.sh(router, ROUTER.format(pid=lab.host(home).pid))
            made.sh(home, BEHIND_ROUTER)
        yield made


def test_recipe_connects_two_homes_to_a_server_that_runs_tasks(hosts):
    hosts.sh("m1", f"{INIT}\n{HEARTBEAT}")
    hosts.ask("network create --opt encrypted net")
    options = "--mode global --network net -p 8080:80 --hostname {{.Node.Hostname}}"
    hosts.ask(f"service create -q --name web {options} host sh -c '{WEB}'")
    first = hosts.tasks()["m1"]["ID"]
    hosts.join("w1")
    eventually(lambda: "underlay.md#wireguard" in hosts.says("status"), "status has the link", every_s=2)

    hosts.write_configurations()
    server = HostPrograms(hosts.lab, "m1")
    server.run(f"{UFW}ufw --force enable")
    for host in NUMBERS:
        for line in START.splitlines():
            hosts.systemctl(host, line)
    hosts.sh("w1", RECONNECT)
    hosts.sh("w2", JOIN.replace("TOKEN", hosts.ask("swarm join-token -q worker").strip()))
    at_home = hosts.check_traffic("after the recipe")
    hosts.ask("encryption verify net")

    server.run("ufw reload")
    hosts.sh("r1", "ip -4 address flush dev eth0; ip address add 10.133.0.99/24 dev eth0")
    assert hosts.check_traffic("at a new public address") == at_home
    assert "10.133.0.99:" in hosts.sh("m1", "wg show wg0 endpoints")
    for host in ("w2", "m1"):
        hosts.sh(host, "wg-quick down wg0; wg-quick up wg0")
        assert hosts.check_traffic(f"after a restart of WireGuard on {host}") == at_home
    assert hosts.tasks()["m1"]["ID"] == first

    daemons, vpn = ("swarmnet-manager", "swarmnet-worker"), "wg-quick@wg0"
    hosts.reboot_server(shlex.join(profiles.command("docker")), *daemons, vpn)
    assert hosts.check_traffic("with Docker's rules, and WireGuard last") == at_home
    hosts.reboot_server(DEFAULT_ROUTE, vpn, *daemons)
    assert hosts.check_traffic("with WireGuard first") == at_home

    hosts.sh("m1", re.search(r"PostDown = (.*)", SERVER)[1])
    tasks = hosts.tasks()
    assert not hosts.reaches(tasks["w1"], tasks["w2"])
    report = hosts.sh("m1", "swarmnet doctor --host-only || :")
    hosts.sh("m1", re.search(r"rule swarmnet-egress.*\n.*`(.*)`", report)[1])
    assert hosts.check_traffic("after doctor's command") == at_home
