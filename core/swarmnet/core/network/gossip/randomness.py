"""The protocol's source of randomness, which is injected so that a simulation can replay from its seed."""

from collections.abc import Sequence
from typing import Protocol, TypeVar

T = TypeVar("T")


class Randomness(Protocol):
    """The subset of `random.Random` that gossip uses. It spreads load and need not be cryptographic."""

    def random(self) -> float: ...

    def sample(self, population: Sequence[T], k: int) -> list[T]: ...


def sample_up_to(randomness: Randomness, population: Sequence[T], limit: int) -> list[T]:
    """Return a random sample of `limit` items, or of all items if there are fewer."""
    return randomness.sample(population, min(limit, len(population)))
