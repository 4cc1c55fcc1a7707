"""Run the recipe of docs/log-shipping.md with a real rsyslog, on the host of a lab's worker."""

import json
import re
import shlex
import subprocess
import sys
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from textwrap import dedent

import pytest
from tests.e2e.labs import PatientSwarm, run_dir
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.api.v1.control_pb2 import ServiceLogsRequest
from swarmnet.client.blocking import BlockingClient
from swarmnet.lab import running

REPOSITORY = Path(__file__).parents[2]
RSYSLOG = REPOSITORY / ".venv/rsyslog"
PAGE = (REPOSITORY / "docs/log-shipping.md").read_text()
RECIPE = dedent(PAGE.split("```")[1])
EXAMPLE_OPTIONS = re.search(r"--name web (.*?) nginx", PAGE, re.DOTALL)[1].replace("\\\n", "")
LINKS = "/var/lib/swarmnet/worker/task-logs"
COLLECTOR = "192.0.2.10"
MAIN = """
module(load="imuxsock" SysSock.Name="{folder}/log")
$WorkDirectory {folder}
$IncludeConfig {folder}/swarmnet.conf
if $inputname == "imfile" then {folder}/syslog
"""
"""The outline of Debian's /etc/rsyslog.conf, with the test's own paths."""
RECEIVE = f"""
import socketserver, sys
file = open(sys.argv[1], "ab", 0)
class Lines(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            file.write(line)
socketserver.ThreadingTCPServer.allow_reuse_address = True
server = socketserver.ThreadingTCPServer(("{COLLECTOR}", 5170), Lines)
print("listening", flush=True)
server.serve_forever()
"""
ON_DEMAND = "host sh -c 'mkfifo /tmp/do; echo ready; while :; do sh /tmp/do; done'"


class Site(PatientSwarm):
    """A swarm with the shipper and the collector on w1."""

    def __init__(self, lab, folder):
        super().__init__(lab)
        self.folder, self.received = folder, folder / "received"
        self.received.touch()
        (folder / "swarmnet.conf").write_text(RECIPE)
        (folder / "rsyslog.conf").write_text(MAIN.format(folder=folder))

    @contextmanager
    def _program(self, argv):
        """Run a program on w1 until the block ends."""
        script = '"$@" & read _; kill $!; wait'
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with self.lab.popen("w1", ["sh", "-c", script, "sh", *map(str, argv)], **pipes) as process:
            try:
                yield process
            finally:
                process.communicate(timeout=TIMEOUT_S)

    def shipper(self):
        (modules,) = RSYSLOG.glob("usr/lib/*/rsyslog")
        program = ["env", f"LD_LIBRARY_PATH={modules.parent}", RSYSLOG / "usr/sbin/rsyslogd"]
        return self._program([*program, "-n", "-iNONE", "-M", modules, "-f", self.folder / "rsyslog.conf"])

    @contextmanager
    def collector(self):
        with self._program([sys.executable, "-c", RECEIVE, self.received]) as process:
            assert process.stdout.readline(), "the collector did not start"
            yield

    def lines(self, service, count):
        """Wait for `count` lines of a service, and return all that have arrived."""

        def arrived():
            complete = self.received.read_bytes().split(b"\n")[:-1]
            return [each for each in map(json.loads, complete) if each["service"] == service]

        eventually(lambda: len(arrived()) >= count, f"{count} lines of {service} have arrived")
        return arrived()

    def start(self, name, options=""):
        self.ask(f"service create -d --name {name} {options} {ON_DEMAND}")
        eventually(lambda: "ready" in self.ask(f"service logs {name}") and self.running_tasks(name))
        return self.running_tasks(name)[0]

    def do(self, task, script):
        """Have a task's main process run a script, with or without a worker."""
        done = self.as_task(task, ["setpriv", "--reuid=65534", "sh", "-c", 'printf %s "$0" >/tmp/do', script])
        assert done.returncode == 0, done.stderr

    def files(self, task):
        return [each for each in self.lab.run("w1", ["ls", LINKS]).stdout.split() if task["ID"] in each]


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    assert RSYSLOG.exists(), "run `make .venv/rsyslog`"
    with running(managers=1, workers=1, logs=tmp_path_factory.mktemp("logs")) as lab:
        assert lab.run("w1", ["ip", "address", "add", f"{COLLECTOR}/32", "dev", "lo"]).returncode == 0
        yield lab


@pytest.fixture
def site(lab, tmp_path):
    return Site(lab, tmp_path)


def messages(lines):
    return [each["message"] for each in lines]


def test_line_arrives_with_its_identity_and_attributes(site):
    began = datetime.now(UTC)
    with site.collector(), site.shipper():  # before the directory exists
        task = site.start("web", f"{EXAMPLE_OPTIONS} --env PASSWORD=hunter2")
        (line,) = site.lines("web", 1)
    (node,) = (each for each in site.rows("node ls") if each["Hostname"] == "w1")
    assert began < datetime.fromisoformat(line.pop("time")) < datetime.now(UTC)
    assert line == {
        "service": "web",
        "slot": "1",
        "task": task["ID"],
        "node": node["ID"],
        "host": "w1",
        "offset": 0,
        "stream": "stdout",
        "attrs": {"tag": f"web.1.{task['ID']}", "team": "shop", "STAGE": "live"},
        "message": "ready",
    }
    assert site.ask("service logs --raw web") == "ready\n"
    assert not (site.folder / "syslog").exists()


def test_odd_lines_arrive_as_valid_json(site):
    value = 'a "b" \\ é\n'
    task = site.start("odd", f"--log-opt env=X --env {shlex.quote(f'X={value}')}")
    with site.collector(), site.shipper():
        for count, script in (
            (6, r"""printf '\n  "a"\tb\\ \r\né\377!\nx\000y\n007\n'"""),
            (7, "echo oops >&2"),
            (8, "printf prompt"),
            (9, "echo"),
        ):
            site.do(task, script)
            lines = site.lines("odd", count)
        site.do(task, "printf %040000d 0; echo; echo end")
        eventually(lambda: messages(site.lines("odd", 0))[-1] == "end")
    assert messages(lines) == ["ready", "", '  "a"\tb\\ \r', "é !", "xy", "007", "oops", "prompt", ""]
    assert [each["message"] for each in lines if each["stream"] == "stderr"] == ["oops"]
    assert [each["message"] for each in lines if each.get("partial")] == ["prompt"]
    assert all(each["attrs"] == {"X": value} for each in lines)
    assert "x\0y" in site.lab.run("m1", ["sh", "-c", "swarmnet service logs --raw odd | grep -a ^x"]).stdout
    long = site.lines("odd", 0)[len(lines) : -1]
    assert "".join(messages(long)) == "0" * 40_000
    assert [each.get("partial") for each in long] == ["true"] * (len(long) - 1) + [None]


def test_each_line_arrives_once_through_rotation_and_restarts(site):
    task = site.start("count", "--log-opt max-size=10k --log-opt max-file=3")

    def count(hundreds):
        site.do(task, f"seq {hundreds * 100 + 1} {hundreds * 100 + 500}")

    with site.collector():
        with site.shipper():
            site.lines("count", 1)
            (first,) = site.files(task)
            count(0)
            site.lines("count", 501)
            site.lab.kill("w1")
            count(5)
            site.lines("count", 1001)
            site.lab.start("w1")
            count(10)
            site.lines("count", 1501)
        count(15)
        with site.shipper():
            site.lines("count", 2001)
    lines = site.lines("count", 0)
    assert messages(sorted(lines, key=lambda each: each["offset"])) == ["ready", *map(str, range(1, 2001))]
    assert {each["task"] for each in lines} == {task["ID"]}
    assert first not in site.files(task)


def test_task_ends_and_is_removed_while_the_collector_is_down(site):
    with site.shipper():
        site.ask("service create -q --name job --mode replicated-job host seq 20000")
        site.ask("service rm job")
        eventually(lambda: any(site.folder.glob("swarmnet.0*")), "rsyslog queues lines on disk")
        with site.collector():
            assert len(set(messages(site.lines("job", 20_000)))) == 20_000


def test_shipper_finds_a_task_that_is_already_removed(site):
    task = site.start("brief")
    site.ask("service rm brief")
    directory = f"/var/lib/swarmnet/worker/tasks/{task['ID']}"
    eventually(lambda: site.lab.run("w1", ["test", "-e", directory]).returncode, "the task is removed")
    with site.collector(), site.shipper():
        assert messages(site.lines("brief", 1)) == ["ready"]


def test_follower_gets_a_whole_burst_and_the_last_words_of_a_removed_task(site):
    task = site.start("burst", "--log-opt max-size=10k --log-opt max-file=2")
    with BlockingClient([f"unix://{run_dir(site.lab, 'm1')}/manager.sock"]) as client:
        pieces = client.ServiceLogs(ServiceLogsRequest(ref="burst", follow=True))
        lines = (line.data.decode() for piece in pieces for line in piece.lines)
        assert next(lines) == "ready"
        site.do(task, "seq 20000")
        assert list(islice(lines, 20000)) == list(map(str, range(1, 20001)))

        def is_rotated():
            return any(piece.gaps for piece in client.ServiceLogs(ServiceLogsRequest(ref="burst")))

        eventually(is_rotated, "the log is back within its limit")
        site.do(task, "echo bye")
        site.ask("service rm burst")
        assert next(lines) == "bye"
