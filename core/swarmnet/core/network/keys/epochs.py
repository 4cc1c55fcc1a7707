"""The epochs of one scope as a worker holds them: up to three secrets, each with its role.

A rotation moves every epoch through `next` (received, not yet used to send), `current` (used to send) and
`previous` (still received), and then erases it.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum

from swarmnet.core.limits import EPOCH_BITS, MAX_LIVE_EPOCHS
from swarmnet.core.network.keys.derivation import EpochSecret
from swarmnet.core.network.keys.pair_key import PairKey


class Role(Enum):
    NEXT = 1
    CURRENT = 2
    PREVIOUS = 3


@dataclass(frozen=True, slots=True)
class Epoch:
    """One key generation on a worker: its secret and its role in the rotation (next, current or previous).

    `pair_keys` has the nodes' X25519 public keys for this epoch by node index, and `own_pair_key` is this
    node's private one. A node without such a key uses the one that it generated at boot.
    """

    secret: EpochSecret
    role: Role
    pair_keys: Mapping[int, bytes] = field(default_factory=dict, hash=False, repr=False)
    own_pair_key: PairKey | None = None

    @property
    def number(self) -> int:
        return self.secret.epoch


@dataclass(frozen=True, slots=True)
class Epochs:
    """The live epochs of one scope, oldest first. Inconsistent epochs raise ValueError."""

    scope: str
    live: tuple[Epoch, ...]

    def __post_init__(self) -> None:
        numbers = [each.number for each in self.live]
        if any(each.secret.scope != self.scope for each in self.live):
            raise ValueError(f"the key epochs of {self.scope} include one that belongs to another key scope")
        if len(numbers) > MAX_LIVE_EPOCHS or numbers != sorted(set(numbers)):
            raise ValueError(
                f"{self.scope} has the key epochs {numbers}; expected at most {MAX_LIVE_EPOCHS}, ascending"
            )
        if [each.role for each in self.live].count(Role.CURRENT) > 1:
            raise ValueError(f"{self.scope} has more than one current epoch")

    @property
    def current(self) -> Epoch | None:
        """The epoch to send with, or None if nothing may be sent."""
        return next((each for each in self.live if each.role is Role.CURRENT), None)

    def numbers(self) -> tuple[int, ...]:
        return tuple(each.number for each in self.live)


def epochs(scope: str, live: Iterable[Epoch]) -> Epochs:
    """Build the Epochs of one key scope (a network or gossip) from key epochs in any order."""
    return Epochs(scope, tuple(sorted(live, key=lambda each: each.number)))


def without_retired(offered: Epochs, held: Epochs | None, retired: int) -> Epochs:
    """Return the key epochs to use: `offered`, except those numbered `retired` or lower, which were erased.

    Such epochs come from a manager state that was rolled back. The epochs that the node already has (`held`)
    stand in for them, so that traffic continues while the managers rotate to a higher number.
    """
    fresh = [each for each in offered.live if each.number > retired]
    if len(fresh) == len(offered.live):
        return offered
    spi_bits = {each.number % (1 << EPOCH_BITS) for each in fresh}
    kept = [each for each in (held.live if held else ()) if each.number % (1 << EPOCH_BITS) not in spi_bits]
    live = {each.number: each for each in [*kept, *fresh][-MAX_LIVE_EPOCHS:]}
    senders = (each.current for each in (offered, held) if each is not None)
    current = next((each.number for each in senders if each is not None and each.number in live), 0)

    def role(number: int) -> Role:
        return Role.CURRENT if number == current else Role.NEXT if number > current else Role.PREVIOUS

    return epochs(offered.scope, (replace(each, role=role(number)) for number, each in live.items()))
