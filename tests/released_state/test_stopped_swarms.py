"""A swarm of each release is stopped, and this release starts on its directories, as in docs/upgrade.md."""

import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

import pytest
from tests.e2e.labs import Swarm
from tests.faults.hitless.associations import messages, open_listener
from tests.released_state.releases import RELEASES, install
from tests.support.registries import busybox
from tests.support.waiting import eventually
from tests.unit.image_layouts import Layout

from swarmnet import lab as labs
from swarmnet.cli.lab.daemons import Daemon
from swarmnet.cli.lab.demo.wire import in_namespace
from swarmnet.cli.lab.instance import DaemonKind, host_environment
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.limits import BOOTSTRAP_PORT
from swarmnet.lab import Lab
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.netlink.netlink import NETLINK_XFRM, Netlink, attributes

pytestmark = [pytest.mark.kernel, pytest.mark.released, pytest.mark.timeout(1800)]

WORKERS: Final = ("w1", "w2")
DAEMONS: Final[dict[str, DaemonKind]] = {"w1": "worker", "w2": "worker", "m1": "manager"}
"""In the order in which they start. They stop in reverse, so that the manager moves no task."""
RUNNING: Final = {"client.1": "w1", "server.1": "w2", "server.2": "w2", "db.1": "w2"}
_AEAD, _REPLAY_ESN = 18, 23
_SOURCE: Final = slice(80, 84)
"""The IPv4 source address in xfrm_usersa_info."""


class OldSwarm:
    """A swarm of a release's own daemons and CLI."""

    def __init__(self, lab: Lab, programs: Path) -> None:
        self._lab, self._programs = lab, programs
        for host, kind in DAEMONS.items():
            Daemon.on(lab, host, kind)._start([str(programs / f"swarmnet-{kind}")], host_environment())
        for host in DAEMONS:
            Daemon.on(lab, host).wait_until_answering()
        self.ask("swarm init")
        self.ask("swarm update --dispatcher-heartbeat 20s")  # all hosts share one slow CPU
        token = self.ask("swarm join-token -q worker").strip()
        for host in WORKERS:
            self.ask(f"swarm join --token {token} {lab.host('m1').address}:{BOOTSTRAP_PORT}", host=host)

    def ask(self, words: str, *more: str, host: str = "m1") -> str:
        done = self._lab.run(host, [str(self._programs / "swarmnet"), *words.split(), *more])
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def fill(self, folder: Path, image: str) -> None:
        """Create `RUNNING`, and `stopped` without a task. Only their data keeps db and stopped on w2.

        The less busy w1 has another volume `db`, which a removed service left behind.
        """
        if image != "host":
            layout = Layout(folder / image)
            layout.finish(layout.layer(busybox()))
            for host in WORKERS:
                self.ask(f"image load {layout.path}", host=host)
        self.ask("network create --driver overlay --opt encrypted private")
        for kind in "secret", "config":
            (folder / kind).write_text(f"a {kind}")
            self.ask(f"{kind} create my-{kind} {folder / kind}")
        common = "service create -d --user 0 --network private --secret my-secret"
        for name, host, replicas in ("client", "w1", 1), ("server", "w2", 2):
            options = f"--name {name} --replicas {replicas} --constraint node.hostname=={host}"
            self.ask(f"{common} {options} {image} busybox sleep 9999")
        eventually(lambda: "1/1" in self.ask("service ls --filter name=client"), "the client runs")
        self.ask("node update --availability pause w1")
        for name in "db", "stopped":
            self._create_writer(name, name, "w2")
        self.ask("service scale -d stopped=0")
        self.ask("node update --availability active w1")
        self._create_writer("removed", "db", "w1", "--constraint node.hostname==w1")
        self.ask("service rm removed")
        eventually(
            lambda: self.ask("exec client.1 busybox ping -c 1 tasks.server"), ignoring=(AssertionError,)
        )

    def _create_writer(self, name: str, volume: str, host: str, options: str = "") -> None:
        """Create a service that adds its name to a file in its volume at each start, and await the first."""
        options += f" --name {name} --user 0 --mount type=volume,source={volume},target=/srv"
        self.ask(f"service create -d {options} host sh -c", f"echo {name} >>/srv/starts; exec sleep 9999")
        eventually(lambda: _starts(self._lab, host, volume) == [name], f"{name} has written on {host}")


def _starts(lab: Lab, host: str, volume: str) -> list[str]:
    volumes = lab.host_folder(lab.host(host)) / "state/worker/volumes"
    return [word for file in (volumes / volume).rglob("starts") for word in file.read_text().split()]


def _outbound(lab: Lab, host: str, sas: Iterable[bytes | memoryview]) -> Iterator[tuple[bytes, int]]:
    """Yield the key and the last sent sequence number of each SA with which the host sends."""
    for body in sas:
        if bytes(body[_SOURCE]) == socket.inet_aton(lab.host(host).address):
            found = attributes(memoryview(body)[xfrm.SA_INFO_BYTES :])
            _, low, _, high = struct.unpack_from("=4I", found[_REPLAY_ESN])
            yield bytes(found[_AEAD]), high << 32 | low


def _installed(lab: Lab, host: str) -> dict[bytes, int]:
    namespace = lab.network_namespace(lab.host(host))
    with closing(in_namespace(namespace, lambda: Netlink(NETLINK_XFRM))) as netlink:
        return dict(_outbound(lab, host, netlink.dump(xfrm.GET_SA, b"")))


def _added(listener: socket.socket) -> Iterator[bytes]:
    """Yield each SA that the kernel has announced, as it was before its first packet."""
    try:
        while data := listener.recv(1 << 16, socket.MSG_DONTWAIT):
            yield from (body for kind, body in messages(data) if kind == xfrm.NEW_SA)
    except BlockingIOError:
        return


def _stop_and_reboot(lab: Lab) -> dict[bytes, int]:
    """Reboot all hosts without their daemons. Return the last sequence number that each key was used with."""
    for host in reversed(DAEMONS):
        lab.stop(host)
        Daemon.on(lab, host).last_start.unlink()
    used = _installed(lab, "w1") | _installed(lab, "w2")
    lab.shutdown(*DAEMONS)
    lab.boot(*DAEMONS)
    return used


def _check_contents(swarm: Swarm) -> None:
    def running() -> dict[str, str]:
        return {each["Name"]: each["Node"] for each in swarm.running_tasks("client server db stopped")}

    # The managers list the tasks of the last boot as running until their workers report.
    eventually(lambda: _starts(swarm.lab, "w2", "db") == ["db", "db"], "db starts on its data")
    eventually(lambda: swarm.ask("exec client.1 busybox ping -c 1 tasks.server"), ignoring=(AssertionError,))
    eventually(lambda: running() == RUNNING, "all tasks run where they did")
    assert swarm.ask("exec client.1 busybox cat /run/secrets/my-secret") == "a secret"
    version = "info --format {{.Swarm.ClusterVersion}}"
    eventually(lambda: swarm.ask(version).strip() == f"0.{CURRENT}", "the cluster version rises")

    swarm.ask("service scale -d stopped=1")
    eventually(lambda: len(running()) > len(RUNNING), "the stopped service runs")
    assert running() == RUNNING | {"stopped.1": "w2"}
    eventually(lambda: _starts(swarm.lab, "w2", "stopped") == ["stopped"] * 2, "it starts on its data")
    volumes = sorted((each["Name"], each["Node"]) for each in swarm.rows("volume ls"))
    assert volumes == [("db", "w1"), ("db", "w2"), ("stopped", "w2")]
    assert _starts(swarm.lab, "w1", "db") == ["removed"]


@pytest.mark.parametrize("release", RELEASES)
def test_everything_runs_again_and_no_nonce_repeats(release: str, tmp_path: Path) -> None:
    programs = install(release)
    with labs.running(managers=0, workers=0, hosts=[*DAEMONS], logs=tmp_path) as lab, ExitStack() as stack:
        old = OldSwarm(lab, programs)
        old.fill(tmp_path, "host" if release == "0.1.0" else "loaded")  # the first release had no images
        lists = [f"{kind} ls -q" for kind in ("node", "network", "service", "secret", "config")]
        ids = [old.ask(each).split() for each in lists]
        used = _stop_and_reboot(lab)
        assert sum(map(bool, used.values())) >= len(WORKERS), "both workers have sent ESP"

        listeners = {
            host: stack.enter_context(in_namespace(lab.network_namespace(lab.host(host)), open_listener))
            for host in WORKERS
        }
        for host in DAEMONS:
            lab.start(host)
        swarm = Swarm(lab)
        _check_contents(swarm)
        for command, short_ids in zip(lists, ids, strict=True):
            assert {e[:12] for e in swarm.ask(command).split()} == {e[:12] for e in short_ids}, command

        for host, listener in listeners.items():
            added = list(_outbound(lab, host, _added(listener)))
            assert added
            repeated = [(begin, used[key]) for key, begin in added if begin < used.get(key, 0)]
            assert not repeated, f"{host} starts an old key below its last sequence number"
