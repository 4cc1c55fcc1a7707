"""Tests of env files and stack files in the encodings that editors and spreadsheets save, in any locale."""

import os
import subprocess
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import pytest

from swarmnet.cli.commands.stack.files import load_stack
from swarmnet.cli.main import main
from swarmnet.cli.parsing.arguments import read_environment
from swarmnet.core.errors import InvalidArgument

TEXT = "# of the shop\nNAME=Käse & Brot\n\nPRICE=1,50\nQUOTE=one\u2028line\n"
VALUES = {"NAME": "Käse & Brot", "PRICE": "1,50", "QUOTE": "one\u2028line"}
STACK = "services:\n  web:\n    image: x\n    environment:\n      NAME: Käse & Brot\n"
SAVED: Mapping[str, Callable[[str], bytes]] = {
    "by an editor": str.encode,
    "by Notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "as Unicode by Windows": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "as big-endian Unicode": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "by an old Mac": lambda text: text.replace("\n", "\r").encode(),
    "with two kinds of line ends": lambda text: text.replace("\n", "\r\n", 2).encode(),
    "without a last line end": lambda text: text.removesuffix("\n").encode(),
    "without a byte order mark": lambda text: text.encode("utf-16-le"),
}
NOT_TEXT: Mapping[str, tuple[Callable[[str], bytes], str]] = {
    "as ANSI by Windows": (lambda text: text.encode("cp1252", "replace"), "line [25] is not valid UTF-8"),
    "joined of files with marks": (lambda text: text.replace("\n", "\r\n\ufeff").encode("utf-8-sig"),
                                   "line 2 has the invisible character U.FEFF"),
    "joined by copy of DOS": (lambda text: f"{text}\x1a".encode(), "line 6 has .* character U.001A"),
    "by a spreadsheet": (lambda _: b"PK\x03\x04\x14\x00", "line 1 has the invisible character U.0000"),
}  # fmt: skip


def read(file: Path) -> list[dict[str, str | None]]:
    """Return the variables in a file, as read by `--env-file` and by a stack's `env_file`."""
    stack = file.with_name("stack.yml")
    stack.write_text(f"services: {{web: {{image: x, env_file: {file.name}}}}}")
    given = dict(setting.split("=", 1) for setting in read_environment(str(file)))
    return [given, load_stack([str(stack)], os.environ).services["web"]["environment"]]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "shop.env"


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_values_are_the_same_in_every_encoding(
    save: Callable[[str], bytes], file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file.write_bytes(save(TEXT))
    assert read(file) == [VALUES, VALUES]
    file.write_bytes(save(STACK))
    assert load_stack([str(file)], {}).services["web"]["environment"] == {"NAME": "Käse & Brot"}
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(("save", "why"), NOT_TEXT.values(), ids=NOT_TEXT)
def test_non_text_file_is_rejected_with_the_reason(
    save: Callable[[str], bytes], why: str, file: Path
) -> None:
    for text, use in (
        (TEXT, partial(read_environment, str(file))),
        (STACK, partial(load_stack, [str(file)], {})),
    ):
        file.write_bytes(save(text))
        with pytest.raises(InvalidArgument, match=f"cannot read .*shop.env.*: {why}"):
            use()


def test_env_file_is_parsed_as_in_docker(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file.write_text("  # a comment\n  A=1 \n\t\nB='x # y'\nC=\nD=a#b\nE=2 # two\nF=“x”\nNOWHERE\n")
    known = {"A": "1 ", "B": "'x # y'", "C": "", "D": "a#b", "E": "2 # two", "F": "“x”"}
    assert read(file) == [known, known]
    warnings = capsys.readouterr().err.splitlines()
    assert [each.split(": ")[2] for each in warnings[:4]] == [
        "the trailing spaces are part of the value",
        "the quotes are part of the value",
        "# and what follows are part of the value",
        "no = and no such variable in the environment, so nothing is set",
    ]
    assert warnings[1].startswith("Warning: lines 4, 8 of ")
    assert warnings[4:] == [each.replace(f"{file.parent}/", "") for each in warnings[:4]]


def test_spreadsheet_separators_cause_a_warning(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file.write_text("A=1;;\nB=2;;\n")
    assert read(file)[0] == {"A": "1;;", "B": "2;;"}
    assert "lines 1, 2 of" in (reported := capsys.readouterr().err)
    assert "the trailing separator is part of the value" in reported


@pytest.mark.parametrize(
    ("line", "fault"),
    [
        ("export A=1", "a space in the name"),
        ("A = 1", "a space in the name"),
        ("A\t1", "a space in the name"),
        ("=A B", "no name"),
        ('"A=1, 2"', "a quote in the name"),
        ('-----END KEY-----"', "a space in the name"),
        ("\u201cA=1\u201d", "a quote in the name"),
        ("\u200bA=1", "an invisible character in the name"),
        ('$env:A="1"', "a $ before the name"),
        ("A,1", "no ="),
        ("A;1", "no ="),
        ("A:1", "no ="),
        ("[shop]", "no ="),
    ],
)
def test_invalid_line_is_reported_by_number(
    line: str, fault: str, file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file.write_text(f"X=1\n{line}\n")
    (file.parent / "stack.yml").write_text("services: {web: {image: x, env_file: shop.env}}")
    for use in (
        partial(load_stack, [str(file.parent / "stack.yml")], {}),
        partial(read_environment, str(file)),
    ):
        with pytest.raises(InvalidArgument) as reported:
            use()
        assert f"line 2 of {file.name!r} has {fault}" in reported.value.message.replace(f"{file.parent}/", "")
        assert line not in str(reported.value), "it may be a part of a secret"
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("line", ["    image:\u00a0x", "\u00a0   image: x", "  - \u00a0image"])
def test_no_break_space_in_yaml_syntax_is_reported(line: str, file: Path) -> None:
    file.write_text(f"services:\n  web:\n{line}\n")
    with pytest.raises(InvalidArgument, match=r"line 3 of .* contains a no-break space"):
        load_stack([str(file)], {})
    file.write_text("services: {web: {image: x, environment: {A: 'Prix\u00a0:\u00a05'}}}")
    assert load_stack([str(file)], {}).services["web"]["environment"] == {"A": "Prix\u00a0:\u00a05"}


def test_utf8_works_in_an_ascii_locale(file: Path) -> None:
    folder = file.parent / "Käse"
    folder.mkdir()
    (folder / "shop.env").write_text(TEXT)
    stack = folder / "stack.yml"
    stack.write_text("services: {web: {image: x, env_file: shop.env, environment: {HERE: '$HERE'}}}")
    ascii_ = {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "HERE": "Grüße"}
    command = [sys.executable, "-m", "swarmnet.cli", "stack", "config", "-c", str(stack)]
    ran = subprocess.run(command, env=os.environ | ascii_, capture_output=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, b"")
    printed = ran.stdout.decode()
    assert "NAME: Käse & Brot\n" in printed
    assert "HERE: Grüße\n" in printed


def test_non_utf8_argument_is_a_usage_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    typed = os.fsdecode("Käse".encode("latin-1"))
    assert (
        main(["-H", f"unix://{tmp_path}/none", "secret", "create", "--label", typed, "key", os.devnull]) == 1
    )
    assert "is not valid UTF-8" in capsys.readouterr().err
