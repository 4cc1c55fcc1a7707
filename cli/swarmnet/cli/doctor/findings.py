"""What is well and what is not, each with its remedy: for `status` and `doctor`."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

import click

from swarmnet.cli.output.output import Listing, say
from swarmnet.core.text.plain import plain

DEGRADED: Final = 2
"""Exit status when something is not well; 1 is for a command that failed."""
State: TypeAlias = Literal["ok", "warning", "problem"]
_COLOURS: Final = {"ok": "green", "hint": "cyan", "warning": "yellow", "problem": "red"}
_LISTING: Final = Listing(
    {"Subject": "SUBJECT", "State": "STATE", "Message": "MESSAGE", "Fix": "FIX"},
    shown=("Subject", "State", "Message", "Fix"),
)


@dataclass(frozen=True, slots=True)
class Finding:
    """`fix` is what the operator does next; empty only if all is well.

    Where all is well, but may not be what somebody wants, it makes a hint for people: to programs it is "ok".
    """

    subject: str
    message: str
    state: State = "ok"
    fix: str = ""

    @property
    def word(self) -> str:
        return "hint" if self.state == "ok" and self.fix else self.state

    def __post_init__(self) -> None:
        assert self.state == "ok" or self.fix, f"no fix for: {self.message}"


def judge(subject: str, message: str, wrong: str, fix: str, state: State = "problem") -> Finding:
    """All well, unless something is `wrong`: then that, with its fix."""
    return Finding(subject, wrong, state, fix) if wrong else Finding(subject, message)


def degraded(findings: Iterable[Finding]) -> bool:
    return any(each.state != "ok" for each in findings)


def print_findings(findings: Sequence[Finding], format_: str) -> None:
    """A line for each, and its fix below it; or as --format asks."""
    if format_:
        rows = [
            {
                "Subject": finding.subject,
                "State": finding.state,
                "Message": finding.message,
                "Fix": finding.fix,
            }
            for finding in findings
        ]
        _LISTING.print(rows, format_=format_)
        return
    widest = max((len(plain(each.subject)) for each in findings), default=0)
    for finding in findings:
        state = click.style(f"{finding.word:<7}", fg=_COLOURS[finding.word])
        click.echo(f"{state}  {plain(finding.subject):<{widest}}  {plain(finding.message)}")
        if finding.fix:
            say(f"{'':<{widest + 11}}-> {finding.fix}")
