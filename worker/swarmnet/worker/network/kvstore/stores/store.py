"""What is asked of a key-value store: get, atomic put, watch and lease. One implementation for each kind.

Keys are paths without a slash at either end ("swarmnet/1/networks"), values no longer than `MAX_VALUE_BYTES`
says. Every change is a compare-and-swap. Each call ends within `CALL_S`: Unavailable when the store cannot be
reached or refuses this client, OutcomeUnknown when a change was sent and nobody knows what became of it.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from typing import Final, NamedTuple, Protocol

from swarmnet.core.errors import OutcomeUnknown, ResourceExhausted, Unavailable

CALL_S: Final = 5.0
ABSENT: Final = 0
"""The version of a key that is not there."""
MAX_VALUE_BYTES: Final = {"etcd": 500_000, "zk": 500_000, "consul": 390_000}
"""The limit of a value, by kind of store. ZooKeeper takes 1 MiB, etcd 1.5 MiB, Consul requests of 512 KiB,
with the value in base64."""


class Entry(NamedTuple):
    """`version` is another one after each change, and above 0."""

    value: bytes
    version: int


class Seen(NamedTuple):
    """What a watch tells. `whole`: that is all there is now; else what has changed, None for what is gone."""

    whole: bool
    entries: Mapping[str, Entry | None]


class KeyValueStore(Protocol):
    """A client of one store. Its methods may be called concurrently."""

    async def get(self, key: str) -> Entry | None:
        """The entry as of a moment after the call; None if there is none."""
        ...

    async def scan(self, prefix: str) -> Mapping[str, Entry]:
        """All keys that begin so, as of a moment after the call."""
        ...

    async def put(self, key: str, value: bytes, *, expect: int, lease: str = "") -> int | None:
        """Write it if it is at that version; the new version, or None if it is not, or the lease is over."""
        ...

    async def delete(self, key: str, *, expect: int) -> bool:
        """Delete it if it is at that version."""
        ...

    def watch(self, prefix: str) -> AsyncGenerator[Seen]:
        """Everything first, then what changes; of several changes of one key perhaps only the last.

        Unavailable when it breaks, also because the store no longer has all changes: watch again, which
        begins with everything.
        """
        ...

    async def grant(self, ttl_s: float) -> str:
        """A lease. Keys written under it go when it is not kept for that long."""
        ...

    async def keep(self, lease: str) -> bool:
        """Whether it still holds; if so, for its whole time from now on."""
        ...

    async def close(self) -> None: ...


def check_size(kind: str, key: str, value: bytes) -> None:
    """ResourceExhausted for a value that this kind of store would not take."""
    if len(value) > MAX_VALUE_BYTES[kind]:
        raise ResourceExhausted(
            f"{key} would have {len(value)} bytes; a value in {kind}:// has at most {MAX_VALUE_BYTES[kind]}",
            hint="Remove networks that are no longer used, or labels that are long.",
        )


def unreachable(where: str, why: str) -> Unavailable:
    return Unavailable(
        f"cannot reach the cluster store at {where}: {why}",
        hint="Traffic goes on, and nothing can be changed until it is back. Check --cluster-store, and the "
        "TLS files and the user of --cluster-store-opt.",
    )


def slow(where: str, within_s: float) -> Unavailable:
    """The error for a question without an answer in time."""
    return unreachable(where, f"no answer within {within_s:g} s")


def unanswered(where: str, instead: str = "did not answer in time") -> OutcomeUnknown:
    """The error for a change that may have been made or not. `instead`: what the store did."""
    return OutcomeUnknown(
        f"the cluster store at {where} {instead}",
        hint="It may still do what it was asked to: look at the result before asking again.",
    )
