"""Health findings of `status` and `doctor`, each with a suggested fix."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

import click

from swarmnet.cli.output.printing import Listing, echo
from swarmnet.core.text.plain import plain

EXIT_DEGRADED: Final = 2
"""Exit status if there is a warning or problem. Status 1 means that the command itself failed."""
State: TypeAlias = Literal["ok", "warning", "problem"]
_COLOURS: Final = {"ok": "green", "hint": "cyan", "warning": "yellow", "problem": "red"}
_LISTING: Final = Listing(
    {"Subject": "SUBJECT", "State": "STATE", "Message": "MESSAGE", "Fix": "FIX", "Name": "NAME"},
    shown=("Subject", "State", "Message", "Fix"),
)


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one health check. `fix` is the operator's next step, required unless the state is "ok".

    An "ok" finding with a fix is displayed as a hint. Programs see it as "ok".
    """

    subject: str
    message: str
    state: State = "ok"
    fix: str = ""
    renamed: str = ""
    """The current name of a check whose `subject` is kept for programs that match on it."""

    @property
    def name(self) -> str:
        return self.renamed or self.subject

    @property
    def label(self) -> str:
        return "hint" if self.state == "ok" and self.fix else self.state

    def __post_init__(self) -> None:
        assert self.state == "ok" or self.fix, f"no fix for: {self.message}"


def make_finding(subject: str, message: str, wrong: str, fix: str, state: State = "problem") -> Finding:
    """Return a health finding: the problem text `wrong` with its `fix`, or "ok" with `message` if none."""
    return Finding(subject, wrong, state, fix) if wrong else Finding(subject, message)


def is_degraded(findings: Iterable[Finding]) -> bool:
    return any(each.state != "ok" for each in findings)


def print_findings(findings: Sequence[Finding], format_: str) -> None:
    """Print one line per finding with its fix below, or use `format_` if given."""
    if format_:
        rows = [
            {
                "Subject": finding.subject,
                "State": finding.state,
                "Message": finding.message,
                "Fix": finding.fix,
                "Name": finding.name,
            }
            for finding in findings
        ]
        _LISTING.print(rows, format_=format_)
        return
    widest = max((len(plain(each.name)) for each in findings), default=0)
    for finding in findings:
        state = click.style(f"{finding.label:<7}", fg=_COLOURS[finding.label])
        click.echo(f"{state}  {plain(finding.name):<{widest}}  {plain(finding.message)}")
        if finding.fix:
            echo(f"{'':<{widest + 11}}-> {finding.fix}")
