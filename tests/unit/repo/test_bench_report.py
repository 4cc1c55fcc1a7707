"""Benchmarks' figures, targets and exit status."""

import json

import pytest
from bench.report import Target, line, new_parser, parse, reporting


@pytest.mark.parametrize(
    ("peer", "in_turns", "ratio"),
    [([0, 2, 4], False, 2.0), ([1, 2, 8], True, 2.0), ([0, 2, 4], True, None), ([0, 0, 4], False, None)],
)
def test_ratio_is_reported_unless_it_would_divide_by_zero(
    peer: list[float], in_turns: bool, ratio: float | None
) -> None:
    printed = line("b", "case", "ms", [2, 4, 6], None, peer=peer, in_turns=in_turns)
    assert json.loads(printed)["ratio"] == ratio


def test_a_missed_target_fails_the_run_after_all_figures(capsys: pytest.CaptureFixture[str]) -> None:
    def run() -> None:
        with reporting("b", smoke=False) as report:
            report.figure("slow", "s", [1, 3], Target(2, of="max"))
            report.figure("fast", "s", [1, 3], 2)
            report.figure("no ratio", "s", [1], Target(2, of="ratio"), peer=[0])

    with pytest.raises(SystemExit) as ended:
        run()
    assert str(ended.value.code).splitlines() == [
        "b: missed the target (max at most 2): slow (s)",
        "b: missed the target (ratio at most 2): no ratio (s)",
    ]
    figures = [json.loads(each) for each in capsys.readouterr().out.splitlines()]
    assert [(each["target"], each["reach"], each["ok"]) for each in figures] == [
        (2, 2, False),
        (2, 2, True),
        (2, 2, False),
    ]


@pytest.mark.parametrize(("smoke", "value", "ok"), [(False, 1, True), (True, 3, None)])
def test_a_met_target_and_a_smoke_run_succeed(
    smoke: bool, value: int, ok: bool | None, capsys: pytest.CaptureFixture[str]
) -> None:
    with reporting("b", smoke=smoke) as report:
        report.figure("case", "s", [value], 2)
    assert json.loads(capsys.readouterr().out)["ok"] is ok


def test_a_failure_ends_a_smoke_run_too() -> None:
    with pytest.raises(SystemExit, match="b: no answer"), reporting("b", smoke=True) as report:
        report.fail("no answer")


@pytest.mark.parametrize(("argv", "runs"), [([], 30), (["--smoke"], 1), (["--smoke", "--runs=30"], 30)])
def test_smoke_changes_only_defaults(argv: list[str], runs: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["b", *argv])
    parser = new_parser("")
    parser.add_argument("--runs", type=int, default=30)
    assert parse(parser, runs=1).runs == runs
