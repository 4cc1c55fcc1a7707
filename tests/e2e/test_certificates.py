"""Certificates in a lab: the root is replaced while everything goes on, and old ones open nothing."""

from __future__ import annotations

import json
import shutil
import signal
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import pytest
from tests.e2e.labs import Swarm, eventually, running, typed_on
from tests.e2e.test_roles import inspected, is_manager, is_worker, leader, local, nodes
from tests.timeouts import TIMEOUT_S

from swarmnet.cli.lab.instance import Lab

ROOT: Final = Path(__file__).parents[2]
KILL, STOP, GO_ON = signal.SIGKILL, signal.SIGSTOP, signal.SIGCONT
RECONNECTS: Final = (
    "session established",
    "no session",
    "worker session ended",
    "manager connected",
    "manager disconnected",
    "no longer leading",
)
"""What daemons log when a stream of theirs breaks or comes back."""
STARTED: Final = """
for each in /proc/[0-9]*; do
  [ "$(cat $each/comm 2>/dev/null)" = sleep ] && cut -d' ' -f1,22 $each/stat
done
true
"""


@pytest.fixture
def web(swarm: Swarm) -> Swarm:
    """With a task on each worker."""
    swarm.clear()
    swarm.ask("network create --driver overlay net")
    swarm.ask("service create -q --name web --mode global --network net host sleep infinity")
    return swarm


@pytest.fixture
def both(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    logs = tmp_path_factory.mktemp("logs")
    with running(logs, "--both", "--managers", "3", "--workers", "2") as lab:
        yield Swarm(lab)


class Logs:
    """What the daemons have said since this was made."""

    def __init__(self, lab: Lab) -> None:
        self._began = {file: file.stat().st_size for file in lab.logs.glob("*.log")}

    def lines(self) -> list[str]:
        return [
            f"{file.stem}: {line}"
            for file, size in self._began.items()
            for line in file.read_bytes()[size:].decode().splitlines()
        ]

    def about(self, *events: str) -> list[str]:
        return [line for line in self.lines() if any(f'event="{each}"' in line for each in events)]


def sleepers(swarm: Swarm) -> set[str]:
    """Process id and start time of every task, and of nothing that is new."""
    return set(swarm.lab.run("w1", ["sh", "-c", STARTED]).stdout.splitlines())


def operator(swarm: Swarm, folder: Path, command: str) -> tuple[int, str, str]:
    """The command line on a host of no swarm, by its certificate."""
    address = next(host.address for host in swarm.lab.hosts if host.name == "m2")
    settings = [f"SWARMNET_{name}={folder}/{file}.pem" for name, file in
                (("CACERT", "ca"), ("CERT", "cert"), ("KEY", "key"))]  # fmt: skip
    argv = ["env", *settings, f"SWARMNET_HOST={address}:2377", "swarmnet", *command.split()]
    result = swarm.lab.run("attacker", argv, timeout_s=TIMEOUT_S)
    return result.returncode, result.stdout, result.stderr


def digest(swarm: Swarm) -> str:
    return swarm.ask("swarm join-token -q worker").split("-")[2]


@pytest.mark.usefixtures("web")
def test_the_root_is_replaced_and_no_stream_breaks(swarm: Swarm, tmp_path: Path) -> None:
    swarm.ask(f"swarm credentials {tmp_path}/used")
    shutil.copytree(tmp_path / "used", tmp_path / "kept")
    before, old_digest = sleepers(swarm), digest(swarm)
    old_token = swarm.ask("swarm join-token -q worker").strip()
    logs = Logs(swarm.lab)
    said = swarm.ask("swarm ca --rotate").splitlines()
    new_digest = digest(swarm)
    assert said[0] == f"desired root digest: {new_digest}"
    assert new_digest != old_digest
    assert "  rotated TLS certificates: 6/6 nodes" in said
    assert "  rotated CA certificates: 6/6 nodes" in said
    assert said[-1] == "-----END CERTIFICATE-----"
    assert "\n".join(said[-len(swarm.ask("swarm ca").splitlines()) :]) == swarm.ask("swarm ca").strip()

    assert logs.about(*RECONNECTS) == []
    assert len(logs.about("certificate renewed")) == 6
    assert sleepers(swarm) == before
    assert len(swarm.running_tasks("web")) == 3
    assert [row["Status"] for row in swarm.rows("node ls")] == ["Ready"] * 6

    assert typed_on(swarm.lab, "w3", "swarm leave").status == 0
    address = f"{swarm.lab.host('m1').address}:2378"
    refused = typed_on(swarm.lab, "w3", f"swarm join --token {old_token} {address}")
    assert refused.status == 1
    assert "remote CA does not match the token's fingerprint" in refused.err
    swarm.join("w3")

    status, _, error = operator(swarm, tmp_path / "kept", "node ls")
    assert status == 1
    assert "root certificate may have been rotated" in error or "root certificate has been rotated" in error
    assert "`swarmnet swarm credentials DIR` on a manager to create new files" in error


@pytest.mark.usefixtures("web")
def test_a_client_that_is_used_on_the_way_moves_along(swarm: Swarm, tmp_path: Path) -> None:
    """As long as a node is missing the old root counts, and everything works."""
    lab, folder = swarm.lab, tmp_path / "credentials"
    swarm.ask(f"swarm credentials {folder}")
    old = (folder / "cert.pem").read_bytes()
    lab.kill_daemon("w3", STOP)
    swarm.ask("swarm ca --rotate --detach")
    eventually(lambda: "waiting for: w3" in progress(swarm), "all others have moved")
    assert "rotated TLS certificates: 5/6 nodes" in progress(swarm)
    assert operator(swarm, folder, "node ls")[0] == 0
    renewed = (folder / "cert.pem").read_bytes()
    assert renewed != old
    lab.kill_daemon("w3", GO_ON)
    eventually(lambda: not progress(swarm), "the rotation ends")
    eventually(lambda: operator(swarm, folder, "node ls")[0] == 0, "the client is believed")
    assert operator(swarm, folder, "network ls")[2] == ""


def progress(swarm: Swarm) -> str:
    result = typed_on(swarm.lab, swarm.manager, "swarm ca")
    assert result.status == 0, result.err
    return result.err


@pytest.mark.usefixtures("web")
def test_a_rotation_goes_on_after_a_kill_of_any_daemon(swarm: Swarm) -> None:
    lab, first = swarm.lab, leader(swarm)
    elsewhere = Swarm(lab, next(name for name in ("m1", "m2", "m3") if name != first))
    for held in ("w2", "w3"):
        lab.kill_daemon(held, STOP)
    old = digest(swarm)
    swarm.ask("swarm ca --rotate --detach")
    eventually(lambda: "waiting for: w2, w3" in named(elsewhere), "all others have moved")
    lab.kill_daemon(first)
    lab.kill_daemon("w1")
    eventually(lambda: leader_of(elsewhere) not in {first, ""}, "another manager leads")
    lab.kill_daemon("w2", GO_ON)
    eventually(lambda: "w2" not in named(elsewhere), "w2 moves with the new leader")
    lab.kill_daemon("w3", KILL)
    assert digest(elsewhere) == old
    lab.start_daemon(lab.host(first))
    lab.start_daemon(lab.host("w1"))
    eventually(lambda: "waiting for: w3" in named(elsewhere), "only w3 is missing")
    lab.start_daemon(lab.host("w3"))
    eventually(lambda: digest(elsewhere) != old, "the rotation ends")
    eventually(lambda: [row["Status"] for row in elsewhere.rows("node ls")] == ["Ready"] * 6, "all are there")
    assert len(elsewhere.running_tasks("web")) == 3


def named(swarm: Swarm) -> str:
    """Whom the rotation waits for, without what it says of them. A digest may read like a host's name."""
    late = (line for line in progress(swarm).splitlines() if "waiting for: " in line)
    return next(late, "").replace(" (down)", "")


def leader_of(swarm: Swarm) -> str:
    return next((name for name, row in nodes(swarm).items() if row["ManagerStatus"] == "Leader"), "")


REMEDIES: Final = (
    "`swarmnet swarm leave` here, then join again",
    "run `swarmnet swarm join` to rejoin",
)
"""For a node whose root no manager knows any more, and for one that a manager could still tell."""


@pytest.mark.usefixtures("web")
def test_a_node_that_was_given_up_says_what_to_do_when_it_comes_back(swarm: Swarm) -> None:
    lab = swarm.lab
    swarm.ask("swarm update --dispatcher-heartbeat 1s")
    lab.kill_daemon("w3")
    eventually(lambda: nodes(swarm)["w3"]["Status"] == "Down", "w3 is down")
    swarm.ask("swarm ca --rotate --detach")
    eventually(lambda: "waiting for: w3 (down)" in progress(swarm), "it is waited for by name")
    swarm.ask("node rm w3")
    eventually(lambda: not progress(swarm), "it is waited for no longer")
    lab.start_daemon(lab.host("w3"))
    eventually(lambda: any(each in what_it_says(lab) for each in REMEDIES), "it says what to do")
    if REMEDIES[0] in what_it_says(lab):
        left = typed_on(lab, "w3", "swarm leave")
        assert left.status == 0 or "nothing to leave" in left.err  # a manager has told it meanwhile
    swarm.join("w3")


def what_it_says(lab: Lab) -> str:
    return typed_on(lab, "w3", "info").out


# Old certificates

ALLOWED: Final = {
    "/swarmnet.api.v1.Dispatcher/Session": {"removed"},
    "/swarmnet.api.v1.Control/Pipeline": {"an empty answer"},
    "/swarmnet.api.v1.Control/Pipeline as an operator": {"an empty answer"},
}
"""The dispatcher tells a node itself that it is none any more; a pipeline refuses each of its calls."""
REFUSED: Final = {"UNAUTHENTICATED", "PERMISSION_DENIED", "NOT_LEADER"}
"""The last one by a manager that does not lead, to who claims to forward a call."""


def kept(lab: Lab, host: str, kind: str, folder: Path) -> Path:
    """A copy of what a daemon of that host has as its identity."""
    copy = folder / f"{host}-{kind}"
    copy.mkdir()
    script = f'cd /var/lib/swarmnet/{kind} && for f in *; do [ "$f" = raft ] || cp -r "$f" {copy}/; done'
    process = lab.run(host, ["sh", "-c", script])
    assert process.returncode == 0, process.stderr
    return copy


def opened(lab: Lab, old: Path, to: str, but: Mapping[str, set[str]] = ALLOWED) -> dict[str, str]:
    """What the certificate got at that manager."""
    argv = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "tests.e2e.old_certificate"]
    argv += [str(old), old.name.partition("-")[2], lab.host(to).address]
    tried = lab.run("w2", argv, timeout_s=TIMEOUT_S)
    assert tried.returncode == 0, tried.stderr
    answers = json.loads(tried.stdout)
    assert len(answers) > 60
    return {
        path: got
        for path, got in answers.items()
        if got not in {*REFUSED, "refused", "no connection", *but.get(path, ())}
    }


def test_the_tool_gets_in_with_a_certificate_that_counts(tmp_path: Path) -> None:
    with running(tmp_path / "logs", "--managers", "2", "--workers", "0", "--host", "w2") as lab:
        answers = opened(lab, kept(lab, "m2", "manager", tmp_path), "m1", {})
    assert answers["/swarmnet.api.v1.Control/ListNodes as an operator"].startswith("answered")
    assert answers["/grpc.health.v1.Health/Check"].startswith("answered")
    assert answers["raft"] == "welcome"


def test_old_certificates_open_nothing_at_any_port(both: Swarm, tmp_path: Path) -> None:
    lab, first = both.lab, leader(both)
    removed, demoted = (name for name in ("m1", "m2", "m3") if name != first)
    swarm = Swarm(lab, first)
    old = {
        "demoted manager": kept(lab, demoted, "manager", tmp_path),
        "promoted worker": kept(lab, "w1", "worker", tmp_path),
        "removed manager": kept(lab, removed, "manager", tmp_path),
    }
    swarm.ask("node promote w1")
    eventually(lambda: is_manager(swarm, "w1"), "w1 is a manager")
    eventually(lambda: local(lab, "w1", "worker") == "inactive", "and no worker")
    swarm.ask(f"node demote {demoted}")
    eventually(lambda: is_worker(swarm, demoted), "it is a worker")
    lab.kill_daemon(removed)
    eventually(lambda: nodes(swarm)[removed]["ManagerStatus"] == "Unreachable", "it is gone")
    swarm.ask(f"node rm --force {removed}")
    for what, folder in old.items():
        for manager in (first, "w1"):
            assert opened(lab, folder, manager) == {}, f"{what} at {manager}"
    assert inspected(swarm, demoted)["Spec"]["Role"] == "worker"
