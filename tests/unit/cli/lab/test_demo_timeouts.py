"""The demo repeats a command that timed out, and no other."""

from __future__ import annotations

import pytest

from swarmnet.cli.lab.demo import timeouts
from swarmnet.cli.lab.demo.timeouts import Outcome, outlast_timeouts
from swarmnet.core.errors import NoLeader, OutcomeUnknown
from swarmnet.host.node.channel import unreachable
from swarmnet.manager.raft.pending import Pending

HEADER = "FROM   TO   PROBES   IN CLEAR   VERDICT\n"
NO_LEADER = 1, str(NoLeader())
EXISTS = 1, "Error: network with name net already exists\n"


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "_PAUSE_S", 0)


def outcome_of(*attempts: Outcome) -> Outcome:
    return outlast_timeouts(iter(attempts).__next__)


@pytest.mark.parametrize(
    "output",
    [
        str(NoLeader()),
        str(unreachable("192.0.2.1:2378", "no answer")),
        f"{HEADER}w1   w2   10   0   not seen\n",
        "w1 did not respond: no answer within 8 s\n",
    ],
)
def test_command_is_repeated_after_a_timeout(output: str) -> None:
    assert outcome_of((1, output), (0, "done")) == (0, "done")


async def test_write_that_took_effect_despite_its_timeout_succeeds() -> None:
    with pytest.raises(OutcomeUnknown) as late:
        await Pending().expect(0)
    assert outcome_of((1, str(late.value)), EXISTS) == (0, "")


@pytest.mark.parametrize(
    "failure", [EXISTS, (1, f"{HEADER}w1   w2   10   3   IN CLEAR\nw2   w1   10   0   not received\n")]
)
def test_other_errors_and_plaintext_fail_at_once(failure: Outcome) -> None:
    assert outcome_of(failure, (0, "done")) == failure


def test_command_that_keeps_timing_out_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "COMMAND_TIMEOUT_S", 0)
    assert outcome_of(NO_LEADER, (0, "done")) == NO_LEADER
