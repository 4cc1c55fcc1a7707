"""The demo repeats a command that timed out, and no other."""

import io
import os
from contextlib import redirect_stderr
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from swarmnet.api.v1.control_pb2 import ListKeysResponse, VerifyEncryptionResponse
from swarmnet.cli.commands.network.encryption import verify
from swarmnet.cli.lab.demo import timeouts
from swarmnet.cli.lab.demo.timeouts import Outcome, outlast_timeouts
from swarmnet.cli.output import error_codes
from swarmnet.cli.output.printing import print_error
from swarmnet.core.errors import AlreadyExists, Cause, FailedPrecondition, NoLeader, OutcomeUnknown
from swarmnet.host.node.channel import unreachable
from swarmnet.manager.raft.pending import Pending


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "_PAUSE_S", 0)


def failure(error):
    with patch.dict(os.environ, {error_codes.VARIABLE: "1"}), redirect_stderr(io.StringIO()) as printed:
        print_error(error)
    return 1, printed.getvalue()


def outcome_of(*attempts: Outcome) -> Outcome:
    return outlast_timeouts(iter(attempts).__next__)


@pytest.mark.parametrize("error", [NoLeader("any words"), unreachable("192.0.2.1:2378", "no answer")])
def test_command_is_repeated_after_a_timeout(error) -> None:
    assert outcome_of(failure(error), (0, "done")) == (0, "done")


@pytest.mark.parametrize(
    "done", [AlreadyExists("taken"), FailedPrecondition("joined").with_details(cause=Cause.ALREADY_MEMBER)]
)
async def test_write_that_took_effect_despite_its_timeout_succeeds(done) -> None:
    with pytest.raises(OutcomeUnknown) as late:
        await Pending().expect(0)
    assert outcome_of(failure(late.value), failure(done)) == (0, "")


def test_other_errors_fail_at_once_whatever_they_say() -> None:
    assert outcome_of(failure(AlreadyExists("Try again")), (0, "done")) == (1, "Error: Try again\n")


@pytest.mark.parametrize(("plaintext", "error", "status"), [(0, "", 0), (0, "late", 0), (3, "late", 1)])
def test_verification_is_repeated_unless_it_saw_plaintext(plaintext, error, status):
    answer = VerifyEncryptionResponse()
    answer.nodes.add(node_id="w1").peers.add(peer_node_id="w2", sent=10, plaintext_out=plaintext)
    answer.nodes.add(node_id="w2", error=error)
    session = SimpleNamespace(
        manager=SimpleNamespace(VerifyEncryption=lambda _: answer, ListKeys=lambda _: ListKeysResponse())
    )
    result = CliRunner().invoke(verify, ["net"], obj=session, env={error_codes.VARIABLE: "1"})
    assert result.exit_code == 1
    assert outcome_of((1, result.output), (0, "done"))[0] == status


def test_command_that_keeps_timing_out_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "COMMAND_TIMEOUT_S", 0)
    assert outcome_of(failure(NoLeader("none")), (0, "done")) == (1, "Error: none\n")
