"""Certificates in a lab: root rotation causes no disruption, and old certificates are rejected."""

import json
import shutil
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import pytest
from tests.e2e.labs import Swarm, run_cli_on
from tests.e2e.test_roles import daemon_state, inspected, is_manager, is_worker, leader, nodes
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.lab import Lab, running

ROOT: Final = Path(__file__).parents[2]
RECONNECTS: Final = (
    "session established",
    "no session",
    "worker session ended",
    "manager connected",
    "manager disconnected",
    "no longer leading",
)
"""The log events of a stream that disconnects or reconnects."""
STARTED: Final = """
for each in /proc/[0-9]*; do
  [ "$(cat $each/comm 2>/dev/null)" = sleep ] && cut -d' ' -f1,22 $each/stat
done
true
"""


@pytest.fixture
def web(swarm: Swarm) -> Swarm:
    """The shared swarm with one task on each worker."""
    swarm.clear()
    swarm.ask("network create --driver overlay net")
    swarm.ask("service create -q --name web --mode global --network net host sleep infinity")
    return swarm


@pytest.fixture
def both(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    logs = tmp_path_factory.mktemp("logs")
    with running(both=True, managers=3, workers=2, logs=logs) as lab:
        yield Swarm(lab)


class Logs:
    """The lines that a lab's daemons have logged since this object was created."""

    def __init__(self, lab: Lab) -> None:
        self._offsets = {file: file.stat().st_size for file in lab.logs.glob("*.log")}

    def lines(self) -> list[str]:
        return [
            f"{file.stem}: {line}"
            for file, size in self._offsets.items()
            for line in file.read_bytes()[size:].decode().splitlines()
        ]

    def about(self, *events: str) -> list[str]:
        return [line for line in self.lines() if any(f'event="{each}"' in line for each in events)]


def task_processes(swarm: Swarm) -> set[str]:
    """Return the PID and start time of every task, which together reveal a restart."""
    return set(swarm.lab.run("w1", ["sh", "-c", STARTED]).stdout.splitlines())


def run_remote(swarm: Swarm, folder: Path, command: str) -> tuple[int, str, str]:
    """Run a CLI command from outside the swarm, with the client certificate in `folder`."""
    address = next(host.address for host in swarm.lab.hosts if host.name == "m2")
    settings = [f"SWARMNET_{name}={folder}/{file}.pem" for name, file in
                (("CACERT", "ca"), ("CERT", "cert"), ("KEY", "key"))]  # fmt: skip
    argv = ["env", *settings, f"SWARMNET_HOST={address}:2377", "swarmnet", *command.split()]
    result = swarm.lab.run("attacker", argv, timeout_s=TIMEOUT_S)
    return result.returncode, result.stdout, result.stderr


def digest(swarm: Swarm) -> str:
    return swarm.ask("swarm join-token -q worker").split("-")[2]


@pytest.mark.usefixtures("web")
def test_root_rotation_breaks_no_stream(swarm: Swarm, tmp_path: Path) -> None:
    swarm.ask(f"swarm credentials {tmp_path}/used")
    shutil.copytree(tmp_path / "used", tmp_path / "kept")
    before, old_digest = task_processes(swarm), digest(swarm)
    old_token = swarm.ask("swarm join-token -q worker").strip()
    logs = Logs(swarm.lab)
    output = swarm.ask("swarm ca --rotate").splitlines()
    new_digest = digest(swarm)
    assert output[0] == f"desired root digest: {new_digest}"
    assert new_digest != old_digest
    assert "  rotated TLS certificates: 6/6 nodes" in output
    assert "  rotated CA certificates: 6/6 nodes" in output
    assert output[-1] == "-----END CERTIFICATE-----"
    assert "\n".join(output[-len(swarm.ask("swarm ca").splitlines()) :]) == swarm.ask("swarm ca").strip()

    assert logs.about(*RECONNECTS) == []
    assert len(logs.about("certificate renewed")) == 6
    assert task_processes(swarm) == before
    assert len(swarm.running_tasks("web")) == 3
    assert [row["Status"] for row in swarm.rows("node ls")] == ["Ready"] * 6

    assert run_cli_on(swarm.lab, "w3", "swarm leave").status == 0
    address = f"{swarm.lab.host('m1').address}:2378"
    refused = run_cli_on(swarm.lab, "w3", f"swarm join --token {old_token} {address}")
    assert refused.status == 1
    assert "remote CA does not match the token's fingerprint" in refused.err
    swarm.join("w3")

    status, _, error = run_remote(swarm, tmp_path / "kept", "node ls")
    assert status == 1
    assert "this client is locked out" in error
    assert "`swarmnet swarm credentials create DIR` on a manager to create new files" in error


@pytest.mark.usefixtures("web")
def test_client_certificate_is_renewed_when_used_during_root_rotation(swarm: Swarm, tmp_path: Path) -> None:
    """The old root stays trusted while the rotation waits for a node."""
    lab, folder = swarm.lab, tmp_path / "credentials"
    swarm.ask(f"swarm credentials {folder}")
    old = (folder / "cert.pem").read_bytes()
    lab.pause("w3")
    swarm.ask("swarm ca --rotate --detach")
    eventually(lambda: "waiting for: w3" in progress(swarm), "only w3 has not rotated")
    assert "rotated TLS certificates: 5/6 nodes" in progress(swarm)
    assert run_remote(swarm, folder, "node ls")[0] == 0
    renewed = (folder / "cert.pem").read_bytes()
    assert renewed != old
    lab.resume("w3")
    eventually(lambda: not progress(swarm), "the rotation ends")
    eventually(lambda: run_remote(swarm, folder, "node ls")[0] == 0, "the client is accepted")
    assert run_remote(swarm, folder, "network ls")[2] == ""


def progress(swarm: Swarm) -> str:
    result = run_cli_on(swarm.lab, swarm.manager, "swarm ca")
    assert result.status == 0, result.err
    return result.err


@pytest.mark.usefixtures("web")
def test_root_rotation_resumes_after_any_daemon_is_killed(swarm: Swarm) -> None:
    lab, first = swarm.lab, leader(swarm)
    survivor = Swarm(lab, next(name for name in ("m1", "m2", "m3") if name != first))
    for held in ("w2", "w3"):
        lab.pause(held)
    old = digest(swarm)
    swarm.ask("swarm ca --rotate --detach")
    eventually(lambda: "waiting for: w2, w3" in waiting_line(survivor), "all other nodes have rotated")
    lab.kill(first)
    lab.kill("w1")
    eventually(lambda: leader_of(survivor) not in {first, ""}, "another manager leads")
    lab.resume("w2")
    eventually(lambda: "w2" not in waiting_line(survivor), "w2 rotates under the new leader")
    lab.kill("w3")
    assert digest(survivor) == old
    lab.start(first)
    lab.start("w1")
    eventually(lambda: "waiting for: w3" in waiting_line(survivor), "only w3 is missing")
    lab.start("w3")
    eventually(lambda: digest(survivor) != old, "the rotation ends")
    eventually(lambda: [row["Status"] for row in survivor.rows("node ls")] == ["Ready"] * 6, "all are ready")
    assert len(survivor.running_tasks("web")) == 3


def waiting_line(swarm: Swarm) -> str:
    """Return only the "waiting for" line of the progress output, since a digest can contain a host name."""
    late = (line for line in progress(swarm).splitlines() if "waiting for: " in line)
    return next(late, "").replace(" (down)", "")


def leader_of(swarm: Swarm) -> str:
    return next((name for name, row in nodes(swarm).items() if row["ManagerStatus"] == "Leader"), "")


HINTS: Final = (
    "`swarmnet swarm leave` here, then join again",
    "run `swarmnet swarm join` to rejoin",
)
"""The hints for a node whose root is no longer trusted, and for one that a manager told of its removal."""


@pytest.mark.usefixtures("web")
def test_node_removed_during_root_rotation_explains_how_to_rejoin(swarm: Swarm) -> None:
    lab = swarm.lab
    swarm.ask("swarm update --dispatcher-heartbeat 1s")
    lab.kill("w3")
    eventually(lambda: nodes(swarm)["w3"]["Status"] == "Down", "w3 is down")
    swarm.ask("swarm ca --rotate --detach")
    eventually(lambda: "waiting for: w3 (down)" in progress(swarm), "the rotation waits for w3")
    swarm.ask("node rm w3")
    eventually(lambda: not progress(swarm), "the rotation ends")
    lab.start("w3")
    eventually(lambda: any(each in w3_info(lab) for each in HINTS), "w3 shows a hint")
    if HINTS[0] in w3_info(lab):
        left = run_cli_on(lab, "w3", "swarm leave")
        assert left.status == 0 or "nothing to leave" in left.err  # w3 learned of its removal
    swarm.join("w3")


def w3_info(lab: Lab) -> str:
    return run_cli_on(lab, "w3", "info").out


# Old certificates

ALLOWED: Final = {
    "/swarmnet.api.v1.Dispatcher/Session": {"removed"},
    "/swarmnet.api.v1.Control/Pipeline": {"an empty answer"},
    "/swarmnet.api.v1.Control/Pipeline as an operator": {"an empty answer"},
}
"""Expected responses: the dispatcher tells the node it was removed; a pipeline rejects each call in it."""
REFUSED: Final = {"UNAUTHENTICATED", "PERMISSION_DENIED", "NOT_LEADER"}
"""Reasons for a rejection. A follower returns NOT_LEADER to a caller that claims to forward a call."""


def copy_identity(lab: Lab, host: str, kind: str, folder: Path) -> Path:
    """Copy the state directory of a host's daemon, without the Raft log, and return the copy's path."""
    copy = folder / f"{host}-{kind}"
    copy.mkdir()
    script = f'cd /var/lib/swarmnet/{kind} && for f in *; do [ "$f" = raft ] || cp -r "$f" {copy}/; done'
    process = lab.run(host, ["sh", "-c", script])
    assert process.returncode == 0, process.stderr
    return copy


def accepted_calls(lab: Lab, old: Path, to: str, allowed: Mapping[str, set[str]] = ALLOWED) -> dict[str, str]:
    """Try the identity in `old` on the manager `to`, and return the responses that are not rejections."""
    argv = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "tests.e2e.old_certificate"]
    argv += [str(old), old.name.partition("-")[2], lab.host(to).address]
    tried = lab.run("w2", argv, timeout_s=TIMEOUT_S)
    assert tried.returncode == 0, tried.stderr
    answers = json.loads(tried.stdout)
    assert len(answers) > 60
    return {
        path: got
        for path, got in answers.items()
        if got not in {*REFUSED, "refused", "no connection", *allowed.get(path, ())}
    }


def test_certificate_probe_succeeds_with_valid_certificate(tmp_path: Path) -> None:
    with running(managers=3, workers=0, hosts=["w2"], logs=tmp_path / "logs") as lab:
        valid, swarm = copy_identity(lab, "m2", "manager", tmp_path), Swarm(lab, "m1")
        lab.kill("m2")  # or Raft would refuse the probe as its duplicate
        eventually(lambda: nodes(swarm)["m2"]["ManagerStatus"] == "Unreachable", "m2 is unreachable")
        answers = accepted_calls(lab, valid, "m1", {})
    assert answers["/swarmnet.api.v1.Control/ListNodes as an operator"].startswith("answered")
    assert answers["/grpc.health.v1.Health/Check"].startswith("answered")
    assert answers["raft"] == "welcome"


def test_old_certificates_are_rejected_on_every_port(both: Swarm, tmp_path: Path) -> None:
    lab, first = both.lab, leader(both)
    removed, demoted = (name for name in ("m1", "m2", "m3") if name != first)
    swarm = Swarm(lab, first)
    old = {
        "demoted manager": copy_identity(lab, demoted, "manager", tmp_path),
        "promoted worker": copy_identity(lab, "w1", "worker", tmp_path),
        "removed manager": copy_identity(lab, removed, "manager", tmp_path),
    }
    swarm.ask("node promote w1")
    eventually(lambda: is_manager(swarm, "w1"), "w1 is a manager")
    eventually(lambda: daemon_state(lab, "w1", "worker") == "inactive", "w1's worker is inactive")
    swarm.ask(f"node demote {demoted}")
    eventually(lambda: is_worker(swarm, demoted), "the demoted manager is a worker")
    lab.kill(removed)
    eventually(lambda: nodes(swarm)[removed]["ManagerStatus"] == "Unreachable", "the manager is unreachable")
    swarm.ask(f"node rm --force {removed}")
    for what, folder in old.items():
        for manager in (first, "w1"):
            assert accepted_calls(lab, folder, manager) == {}, f"{what} at {manager}"
    assert inspected(swarm, demoted)["Spec"]["Role"] == "worker"
