"""Tests of templates, durations, tables and help texts."""

import inspect
import io
import time
from contextlib import suppress
from importlib.metadata import version

import click
import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from hypothesis import given
from hypothesis import strategies as st

from swarmnet.cli.main import cli, main
from swarmnet.cli.output import durations
from swarmnet.cli.output.printing import Listing, align, shorten
from swarmnet.cli.output.template import parse
from swarmnet.core.errors import InvalidArgument

DATA = {
    "ID": "abc",
    "Up": True,
    "N": 3,
    "Spec": {"Name": "web"},
    "List": [{"X": "1"}, {"X": "2"}],
    "None": [],
    "Words": ["a", "b"],
}


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("", ""),
        ("plain", "plain"),
        ("{{.ID}}", "abc"),
        ("{{ .ID }}-{{- .N -}}", "abc-3"),
        ("{{.Spec.Name}}", "web"),
        ("{{.Up}}", "true"),
        ("{{json .Spec}}", '{"Name": "web"}'),
        ("{{json .ID}}", '"abc"'),
        ("{{upper .ID}}{{lower .Spec.Name}}{{len .List}}", "ABCweb2"),
        ("{{range .List}}{{.X}};{{end}}.", "1;2;."),
        ("{{range .None}}{{.X}}{{end}}", ""),
        (r"{{.ID}}\t{{.N}}\n", "abc\t3\n"),
        ('{{index .Spec "Name"}}{{index .Spec "none"}}{{index .List 1 "X"}}', "web2"),
        ("{{.Spec.Name | upper | truncate 2}}", "WE"),
        ('{{join .Words ", "}}{{println .N .ID}}', "a, b3 abc\n"),
        ("{{if .Up}}up{{else}}down{{end}}{{if .None}}some{{else}}none{{end}}", "upnone"),
        ('{{if eq .ID "abc" "x"}}yes{{end}}{{if not .Up}}no{{end}}', "yes"),
        ("{{range .None}}x{{else}}nothing{{end}}", "nothing"),
        ("{{range .List}}{{if .X}}{{.X}}{{end}}{{end}}", "12"),
        ("a {{- .N -}} b", "a3b"),
        ("{{truncate .ID 2}} {{truncate 02 .ID}} {{slice .ID 1 2}}{{pad .ID 1 2}}", "ab ab b abc  "),
        (
            r'{{printf "%-5s|%.2s|%03d|%q|%v|%.1f%%\n" .ID .ID .N .ID .Up 1.5}}',
            'abc  |ab|003|"abc"|true|1.5%\n',
        ),
        ('{{.N | printf "%x"}} {{print .ID 1 -2 "x"}}', "3 abc1 -2x"),
        ("{{(index .List 0).X}}{{len (index (.Words) 1 | upper)}}", "11"),
        ("{{range $k,$v := .Spec}}{{$k}}={{$v}}{{$.N}}{{end}}", "Name=web3"),
        ("{{range $i, $e := .List}}{{if $i}},{{end}}{{$e.X}}{{end}}", "1,2"),
        ("{{$x := 0}}{{range $w := .Words}}{{$x = $w}}{{end}}{{$x}}", "b"),
        ("{{$x:=0}}{{if .Up}}{{$x := 1}}{{$x}}{{end}}{{$x}}", "10"),
        ("{{with .Spec}}{{.Name}}{{end}}{{with .None}}x{{else}}{{.N}}{{end}}", "web3"),
        ("{{if lt .N 3}}a{{else if and (ge .N 3) (eq .Up true)}}b{{else}}c{{end}}", "b"),
        ('{{or .None "x"}}{{if and .ManagerStatus .ManagerStatus.Leader}}y{{end}}', "x"),
        ("{{range .Words}}{{else}}nothing{{end}}", ""),
        ('{{/* a "note */}}{{"}}"}}{{`"|`}}', '}}"|'),
        ('{"a":{"b":{{.N}}}}', '{"a":{"b":3}}'),
    ],
)
def test_templates(template: str, text: str) -> None:
    assert parse(template).render(DATA) == text


@pytest.mark.parametrize(
    ("template", "why"),
    [
        ("{{.Id}}", "unknown field .Id"),
        ("{{.ID.Name}}", "unknown field .Name"),
        ("{{.Spec.name}}", "unknown field .name"),
        ("{{.ID", "unbalanced"),
        ("{{(.ID}}", "unbalanced parentheses"),
        ("{{.ID)}}", "unbalanced parentheses"),
        ("{{if .Upp}}{{end}}", "unknown field .Upp"),
        ("{{.ManagerStatus}}", "unknown field .ManagerStatus"),
        ("{{with $x := 1}}{{end}}{{$x}}", "undefined variable $x"),
        ("{{$a, $b := .List}}", "only range"),
        ('{{printf "%s %s" .ID}}', "expected 2, got 1"),
        ('{{printf "%d" .ID}}', "invalid call of printf"),
        ("{{index .Words 2}}", "invalid call of index"),
        pytest.param("{{" + "(" * 2000 + "}}", "too deeply", id="nesting"),
        ("{{ID}}", "ID is not a field"),
        ("{{}}", "an empty action"),
        ("{{.ID .N}}", "not understood"),
        ("{{if .Up}}x", "a {{if}} without its"),
        ("{{if .Up}}{{else}}{{else}}{{end}}", "a second {{else}}"),
        ("{{.ID | .N}}", "only a function"),
        ('{{join .N ","}}', "invalid call of join"),
        ('{{index .Words "a}}', "is not a field"),
        ("{{upper}}", "invalid call of upper"),
        ("{{range .List}}x", "without its"),
        ("{{end}}", "end is not a field"),
        ("{{range .ID}}x{{end}}", "range needs a list"),
    ],
)
def test_invalid_templates(template: str, why: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid --format") as raised:
        parse(template).render(DATA)
    assert why in raised.value.message
    assert raised.value.hint


def test_a_heading_need_not_split_like_its_values() -> None:
    listing, tag = Listing({"Image": "IMAGE"}, ()), '{{index (split .Image ":") 1}}'
    assert listing.lines([{"Image": "web:2"}], tag, quiet=False) == ["2"]
    assert listing.lines([{"Image": "web:2"}], f"table {tag}", quiet=False) == ["IMAGE", "2"]


@given(st.text(alphabet='$():=,`{}. aIDrangeendifls|"1-\\t', max_size=30))
def test_any_template_renders_or_raises_invalid_argument(template: str) -> None:
    with suppress(InvalidArgument):
        assert isinstance(parse(template).render(DATA), str)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("500ms", 0.5),
        ("10s", 10),
        ("1.5h", 5400),
        ("2h45m", 9900),
        ("1m0.5s", 60.5),
        ("30d", 2592000),
        ("0s", 0),
    ],
)
def test_durations(text: str, seconds: float) -> None:
    assert durations.parse_duration_ns(text) == round(seconds * 1e9)
    assert durations.parse_duration(text).ToNanoseconds() == round(seconds * 1e9)


@pytest.mark.parametrize("text", ["", "5", "s", "5 s", "-5s", "5s ", "1w", "1h-2m", "1e3s", "5S"])
def test_invalid_durations(text: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid duration"):
        durations.parse_duration_ns(text)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.2, "Less than a second"),
        (1, "1 second"),
        (59.9, "59 seconds"),
        (60, "About a minute"),
        (125, "2 minutes"),
        (3599, "59 minutes"),
        (3600, "About an hour"),
        (7200, "2 hours"),
        (47 * 3600, "47 hours"),
        (48 * 3600, "2 days"),
        (14 * 86400, "2 weeks"),
        (60 * 86400, "2 months"),
        (800 * 86400, "2 years"),
    ],
)
def test_human_durations(seconds: float, text: str) -> None:
    assert durations.human_duration(seconds) == text


def test_relative_times() -> None:
    at = Timestamp(seconds=1_000_000)
    assert durations.ago(at, 1_000_005.5) == "5 seconds ago"
    assert durations.ago(at, 1_000_000.1) == "less than a second ago"
    assert durations.ago(at, 1_003_600) == "about an hour ago"
    assert durations.ago(at) == durations.ago(at, time.time())
    assert durations.until(at, 1_000_000 - 7200) == "in 2 hours"
    assert durations.until(at, 1_000_001) == "now"
    assert (durations.ago(Timestamp()), durations.until(Timestamp()), durations.rfc3339(Timestamp())) == (
        "",
        "",
        "",
    )
    assert durations.rfc3339(at) == "1970-01-12T13:46:40Z"


def test_columns() -> None:
    assert align([["A", "B"], ["a" * 12, "b"]]) == ["A" + " " * 14 + "B", "a" * 12 + "   b"]
    assert align([]) == []
    assert shorten("two\nlines") == "two lines"
    assert shorten("x" * 31) == "x" * 29 + "…"


def _commands(group: click.Group, path: str = "swarmnet") -> list[tuple[str, click.Command]]:
    commands: list[tuple[str, click.Command]] = []
    context = click.Context(group)
    for name in group.list_commands(context):
        if path == "swarmnet" and name in {"lab", "demo"}:
            continue
        command = group.get_command(context, name)
        assert command is not None
        commands.append((f"{path} {name}", command))
        if isinstance(command, click.Group):
            commands += _commands(command, f"{path} {name}")
    return commands


def test_every_command_has_help_with_an_example() -> None:
    commands = [(path, each) for path, each in _commands(cli) if not isinstance(each, click.Group)]
    assert len(commands) >= 20
    without = [
        path for path, each in commands if f"Example:\n  {path}" not in inspect.cleandoc(each.help or "")
    ]
    assert without == []
    silent = [
        f"{path} {option.opts[0]}"
        for path, command in commands
        for option in command.params
        if isinstance(option, click.Option) and not option.help and not isinstance(option.type, click.Choice)
    ]
    assert silent == []


@pytest.mark.parametrize(
    ("arguments", "status"), [([], 1), (["network"], 1), (["--help"], 0), (["network", "ls", "-h"], 0)]
)
def test_help(arguments: list[str], status: int, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(arguments) == status
    printed = capsys.readouterr()
    assert "Usage: swarmnet" in (printed.err if status else printed.out)


def test_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"swarmnet {version('swarmnet')}\n"


def test_broken_pipe_exits_quietly(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    class Closed(io.StringIO):
        def write(self, text: str) -> int:
            raise BrokenPipeError

    monkeypatch.setattr("sys.stdout", Closed())
    monkeypatch.setattr("swarmnet.cli.main._silence_stdout", lambda: None)
    assert main(["--version"]) == 1
    assert capfd.readouterr().err == ""
