"""Tests of Ctrl-C, dumb terminals and NO_COLOR."""

import io
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit.fake_swarm import Host, make_host
from tests.unit.sample_swarm import answers

from swarmnet.cli.commands.progress import Screen
from swarmnet.cli.main import INTERRUPTED, _is_plain


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    for host in make_host(tmp_path, capsys, monkeypatch):
        host.manager().answers.update(answers())
        yield host


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (
            "network rm backend",
            "\nInterrupted: the request may still take effect. Check the result before retrying.\n",
        ),
        (
            "swarm leave",
            "\nInterrupted: swarmnet-manager may still complete the request. Check `swarmnet info`.\n",
        ),
        ("network ls", "\n"),
        ("network inspect backend", "\n"),
    ],
)
def test_interrupting_a_change_warns_that_it_may_take_effect(
    host: Host, monkeypatch: pytest.MonkeyPatch, line: str, expected: str
) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("swarmnet.client.blocking.BlockingClient._attempt", interrupted)
    monkeypatch.setattr("swarmnet.cli.connection.daemons.invoke", interrupted)
    result = host.swarmnet(*line.split())
    assert (result.status, result.out, result.err) == (INTERRUPTED, "", expected)


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


class Progress:
    kinds = ()
    text = "one"

    def load(self, _: object) -> None: ...
    def apply_event(self, _: object) -> None: ...
    def done(self) -> bool:
        return True

    def lines(self, *, bars: bool) -> list[str]:
        return [f"{self.text} {'===>' if bars else ''}".strip(), "same"]


@pytest.mark.parametrize(
    ("kind", "shown"),
    [("xterm", "\x1b[Jone ===>\nsame\n\x1b[2A\x1b[Jtwo ===>\nsame\n"), ("dumb", "one\nsame\ntwo\n")],
)
def test_a_dumb_terminal_gets_lines_and_no_control_characters(
    monkeypatch: pytest.MonkeyPatch, kind: str, shown: str
) -> None:
    monkeypatch.setenv("TERM", kind)
    out, progress = Terminal(), Progress()
    screen = Screen(out)
    screen.show(progress)
    progress.text = "two"
    screen.show(progress)
    assert out.getvalue() == shown


@pytest.mark.parametrize(
    ("environment", "plain"),
    [({}, False), ({"NO_COLOR": "1"}, True), ({"NO_COLOR": ""}, False), ({"TERM": "dumb"}, True)],
)
def test_colours_are_disabled_by_the_environment(environment: dict[str, str], plain: bool) -> None:
    assert _is_plain(environment) is plain
