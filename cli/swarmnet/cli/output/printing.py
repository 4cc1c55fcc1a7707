"""Command output in docker's formats: tables, JSON lines, templates and `inspect` arrays."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar

import click

from swarmnet.cli.output import error_codes
from swarmnet.cli.output.formatting import LabelsText, escape_if_terminal, print_line, to_json, to_text
from swarmnet.core.errors import InvalidArgument, NotFound, SwarmnetError
from swarmnet.core.text.plain import plain

if TYPE_CHECKING:
    from swarmnet.cli.output.template import Template

T = TypeVar("T")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Any])
Row: TypeAlias = Mapping[str, str]
Document: TypeAlias = Mapping[str, Any]

_MIN_WIDTH: Final = 10
_GAP: Final = 3
SHORT_TEXT: Final = 30
"""Maximum length of an error message in a table, unless --no-trunc is given."""


def echo(text: str = "", *, err: bool = False, nl: bool = True) -> None:
    """Print a message for the user, escaping control characters so that quoted text cannot affect the
    terminal.
    """
    click.echo(plain(text, "\t\n"), err=err, nl=nl)


class Listing(NamedTuple):
    """The columns of a list command: the heading of every field, and the fields shown by default."""

    headings: Mapping[str, str]
    shown: Sequence[str]
    quiet: str = "ID"
    marked: str = ""
    """Name of a field. Rows in which it is "true" get an asterisk in the first column."""

    def print(self, rows: Sequence[Row], *, format_: str = "", quiet: bool = False) -> None:
        """Print the rows according to `--format` and `-q`. Raise InvalidArgument for an unknown field."""
        if lines := self.lines(rows, format_, quiet=quiet):
            print_line("\n".join(lines))

    def lines(self, rows: Sequence[Row], format_: str, *, quiet: bool) -> list[str]:
        if quiet and not format_:
            return [escape_if_terminal(row[self.quiet]) for row in rows]
        if format_ == "json":
            return [to_json(row) for row in rows]
        if format_.startswith("table ") or format_ in {"", "table"}:
            return self._table(rows, format_.removeprefix("table").strip())
        template = _parse(format_)
        template.render(self.headings, headings=True)  # reject unknown fields even if there are no rows
        return [template.render(row) for row in rows]

    def _table(self, rows: Sequence[Row], fields: str) -> list[str]:
        if not fields:
            heading = [self.headings[name] for name in self.shown]
            cells = [self._cells(row) for row in rows]
            return align([heading, *(list(map(plain, each)) for each in cells)])
        template = _parse(fields)
        shown = [{name: _escape_field(text) for name, text in row.items()} for row in rows]
        lines = [template.render(self.headings, headings=True), *map(template.render, shown)]
        return align([line.split("\t") for line in lines])

    def _cells(self, row: Row) -> list[str]:
        first, *others = (row[name] for name in self.shown)
        return [f"{first} *" if self.marked and row[self.marked] == "true" else first, *others]


def _escape_field(text: str) -> str:
    if isinstance(text, LabelsText):
        return labels_text({plain(key): plain(value) for key, value in text.pairs.items()})
    return plain(text)


def align(table: Sequence[Sequence[str]]) -> list[str]:
    """Format a table with columns at least ten characters wide and three spaces apart."""
    count = max(map(len, table), default=0)
    widths = [
        max([_MIN_WIDTH, *(len(cells[i]) + _GAP for cells in table if i < len(cells))]) for i in range(count)
    ]
    return ["".join(_pad(cells, widths)).rstrip() for cells in table]


def _pad(cells: Sequence[str], widths: Sequence[int]) -> Iterable[str]:
    return (text.ljust(width) for text, width in zip(cells, widths, strict=False))


def shorten(text: str, longest: int = SHORT_TEXT) -> str:
    """Collapse text to one line, and truncate it with an ellipsis."""
    line = " ".join(text.split())
    return line if len(line) <= longest else f"{line[: longest - 1]}…"


def pluralize(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def sorted_map(pairs: Mapping[str, str]) -> dict[str, str]:
    """Return a protobuf map sorted by key. Its native order differs between processes."""
    return dict(sorted(pairs.items()))


def labels_text(labels: Mapping[str, str]) -> str:
    text = LabelsText(",".join(f"{key}={value}" for key, value in sorted(labels.items())))
    text.pairs = dict(labels)
    return text


def _format_option(*flags: str, formats: str) -> Callable[[F], F]:
    text = f"Output format: {formats} or a Go template."
    return click.option(*flags, "format_", default="", metavar="FORMAT", help=text)


table_format_option = _format_option("--format", formats="json, table")
json_format_option = _format_option("--format", formats="json")
inspect_format_option = _format_option("-f", "--format", formats="json")
pretty_option = click.option("--pretty", is_flag=True, help="Print in a human-friendly format.")


def list_options(keys: str) -> Callable[[F], F]:
    """Return a decorator that adds --format, --quiet, --filter and --no-trunc. `keys` are the filter keys."""
    options = (
        click.option("--no-trunc", is_flag=True, help="Do not truncate output."),
        click.option("-q", "--quiet", is_flag=True, help="Only display IDs."),
        table_format_option,
        click.option("-f", "--filter", "filters", multiple=True, metavar="KEY=VALUE",
                     help=f"Filter output. Keys: {keys}."),
    )  # fmt: skip

    def add(command: F) -> F:
        for option in options:
            command = option(command)
        return command

    return add


def inspect_each(refs: Iterable[str], find: Callable[[str], Document], format_: str = "") -> None:
    """Print the objects as a JSON array or with a template. Exit with status 1 if any lookup failed."""
    template = _parse(format_) if format_ and format_ != "json" else None
    documents, errors = collect_results(refs, find)
    if template is not None:
        for each in documents:
            print_line(template.render(each))
    else:
        print_line(to_json(documents, indent=None if format_ == "json" else 4))
    exit_on_errors(errors)


def check_pretty(pretty: bool, format_: str) -> bool:
    """Return `pretty`. Raise InvalidArgument if it is combined with --format."""
    if pretty and format_:
        raise InvalidArgument(
            "--format is incompatible with human friendly format", hint="Omit --pretty or --format."
        )
    return pretty


def collect_results(items: Iterable[T], act: Callable[[T], R]) -> tuple[list[R], list[SwarmnetError]]:
    """Apply `act` to every item, continuing after errors. Return the results and the errors."""
    results, errors = [], []
    for item in items:
        try:
            results.append(act(item))
        except SwarmnetError as error:
            errors.append(error)
    return results, errors


def act_on_each(refs: Iterable[str], act: Callable[[str], str], *, force: bool = False) -> None:
    """Apply `act` to every reference and print its result. Print errors last, and exit with status 1.

    With `force`, NotFound errors are ignored.
    """

    def act_and_print(ref: str) -> None:
        echo(act(ref))

    errors = collect_results(refs, act_and_print)[1]
    exit_on_errors([error for error in errors if not (force and isinstance(error, NotFound))])


def exit_on_errors(errors: Sequence[SwarmnetError]) -> None:
    """Print the errors, and exit with status 1 if there are any."""
    for error in errors:
        print_error(error)
    if errors:
        raise SystemExit(1)


def print_code(code: str) -> None:
    if line := error_codes.line_for(code):
        echo(line, err=True)


def print_error(error: SwarmnetError) -> None:
    echo(f"Error: {error}", err=True)
    print_code(error.details.get("cause") or error.status)


def print_pairs(pairs: Iterable[tuple[str, object]], indent: str = "") -> None:
    """Print `heading: value` lines, with mappings and lists indented below their heading."""
    for heading, value in pairs:
        if isinstance(value, Mapping):
            click.echo(f"{indent}{plain(heading)}:")
            print_pairs(value.items(), indent + " ")
        elif isinstance(value, list | tuple):
            click.echo(f"{indent}{plain(heading)}:")
            for element in value:
                click.echo(f"{indent} - {plain(to_text(element))}")
        else:
            click.echo(f"{indent}{plain(heading) + ':':<20} {plain(to_text(value))}".rstrip())


def _parse(format_: str) -> Template:
    from swarmnet.cli.output.template import parse  # deferred for start-up time

    return parse(format_)


def echo_warnings(warnings: Iterable[str]) -> None:
    for warning in warnings:
        echo(f"Warning: {warning}", err=True)
