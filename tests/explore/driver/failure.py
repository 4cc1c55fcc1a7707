"""A broken invariant."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Failure:
    invariant: str
    text: str


class Stuck(Exception):
    """A failure after which the model no longer describes the swarm. Takes the arguments of Failure."""


def require_none(invariant: str, problems: list[str]) -> None:
    if problems:
        raise Stuck(invariant, "; ".join(problems[:5]))
