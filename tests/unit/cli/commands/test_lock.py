"""Tests of `swarmnet swarm unlock`, `unlock-key` and --autolock."""

from io import BytesIO, TextIOWrapper

import pytest
from tests.unit.fake_swarm import Host, Result

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import local_pb2, types_pb2
from swarmnet.core.errors import BadUnlockKey, FailedPrecondition, SwarmLocked

KEY = "SWMKEY-1-" + "k" * 43


def test_the_unlock_key_comes_from_stdin(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = host.manager()
    fake.answers["Unlock"] = [local_pb2.UnlockResponse()]
    monkeypatch.setattr("sys.stdin", TextIOWrapper(BytesIO(f"\ufeff{KEY}\nmore\n".encode())))
    assert host.swarmnet("swarm", "unlock") == Result(0, "", "")
    assert fake.requests["Unlock"] == [local_pb2.UnlockRequest(unlock_key=KEY)]


def test_unlock_prompts_without_echo_on_a_terminal(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = host.manager()
    fake.answers["Unlock"] = [BadUnlockKey("swarm could not be unlocked: invalid key provided", hint="Try.")]
    prompts = []

    def prompt(text: str, *, hide_input: bool, err: bool) -> str:
        prompts.append((text, hide_input, err))
        return f" {KEY}"

    monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
    monkeypatch.setattr("click.prompt", prompt)
    result = host.swarmnet("swarm", "unlock")
    assert prompts == [("Please enter unlock key", True, True)]
    assert (result.status, result.err) == (
        1,
        "Error: swarm could not be unlocked: invalid key provided\nTry.\n",
    )
    assert fake.requests["Unlock"] == [local_pb2.UnlockRequest(unlock_key=KEY)]


def test_unlock_key_is_rejected_as_an_argument(host: Host) -> None:
    fake = host.manager()
    assert host.swarmnet("swarm", "unlock", KEY).status == 1
    assert fake.requests == {}


def test_unlock_key_is_printed_with_instructions(host: Host) -> None:
    fake = host.manager()
    fake.answers["GetUnlockKey"] = [control.GetUnlockKeyResponse(unlock_key=KEY, behind=["m3", "m2"])]
    assert host.swarmnet("swarm", "unlock-key", "-q").out == f"{KEY}\n"
    printed = host.swarmnet("swarm", "unlock-key").out
    assert printed.splitlines() == [
        "To unlock a swarm manager after it restarts, run the `swarmnet swarm unlock`",
        "command and provide the following key:",
        "",
        f"    {KEY}",
        "",
        "Remember to store this key in a password manager, since without it you",
        "will not be able to restart the manager.",
        "",
        "Not updated yet: m2, m3. They keep their previous lock setting until",
        "`swarmnet node ls --format '{{.Hostname}} {{.Lock}}'` shows them as current.",
    ]
    fake.answers["UpdateCluster"] = [control.GetClusterResponse()]
    rotated = host.swarmnet("swarm", "unlock-key", "--rotate")
    assert "An earlier backup restores" in rotated.err
    assert rotated.out == "Successfully rotated manager unlock key.\n\n" + printed
    (request,) = fake.requests["UpdateCluster"]
    assert request == control.UpdateClusterRequest(rotate_unlock_key=True, request_id=request.request_id)


def test_no_unlock_key_is_set(host: Host) -> None:
    host.manager().answers["GetUnlockKey"] = [FailedPrecondition("no unlock key is set", hint="Set one.")]
    result = host.swarmnet("swarm", "unlock-key")
    assert (result.status, result.out, result.err) == (1, "", "Error: no unlock key is set\nSet one.\n")


@pytest.mark.parametrize(
    ("option", "sent"), [("--autolock", True), ("--autolock=true", True), ("--autolock=false", False)]
)
def test_autolock_option_has_dockers_syntax(host: Host, option: str, sent: bool) -> None:
    fake = host.manager()
    fake.answers["UpdateCluster"] = [control.GetClusterResponse()]
    fake.answers["GetUnlockKey"] = [control.GetUnlockKeyResponse(unlock_key=KEY)]
    printed = host.swarmnet("swarm", "update", option).out
    assert printed.startswith("Swarm updated.\n")
    assert (KEY in printed) is sent
    (request,) = fake.requests["UpdateCluster"]
    assert request == control.UpdateClusterRequest(autolock=sent, request_id=request.request_id)


def test_a_new_swarm_can_be_autolocked(host: Host) -> None:
    fake = host.manager()
    fake.answers["Init"] = [local_pb2.InitResponse(node_id="n", worker_token="t", address="10.0.0.1:2378")]
    fake.answers["GetUnlockKey"] = [control.GetUnlockKeyResponse(unlock_key=KEY)]
    assert f"\n    {KEY}\n" in host.swarmnet("swarm", "init", "--autolock").out
    assert KEY not in host.swarmnet("swarm", "init").out
    assert [each.autolock for each in fake.requests["Init"]] == [True, False]


def test_info_and_doctor_explain_how_to_unlock(host: Host) -> None:
    fake = host.manager()
    fake.answers["GetInfo"] = [local_pb2.LocalInfo(role=types_pb2.ROLE_MANAGER, state="locked")]
    fake.answers["GetRaftStatus"] = [SwarmLocked()]
    assert "`swarmnet swarm unlock`" in host.swarmnet("info").out
    doctor = host.swarmnet("doctor").out
    assert "this manager is locked" in doctor
    assert "-> `swarmnet swarm unlock`" in doctor


def test_locked_manager_error_explains_how_to_unlock(host: Host) -> None:
    host.manager().answers["ListNetworks"] = [SwarmLocked()]
    result = host.swarmnet("network", "ls")
    assert result.status == 1
    assert result.err == (
        "Error: Swarm is encrypted and needs to be unlocked before it can be used. Please use "
        '"swarmnet swarm unlock" to unlock it.\n'
    )
