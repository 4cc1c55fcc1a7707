"""Client-side errors of a call, and the translation of gRPC errors."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Protocol

from swarmnet.core.errors import (
    InvalidArgument,
    OutcomeUnknown,
    ResourceExhausted,
    SwarmnetError,
    Unavailable,
)
from swarmnet.core.limits import PIPELINE_CALL_BYTES

if TYPE_CHECKING:
    from swarmnet.client.identity import Identity


class NotSent(Unavailable):
    """The call never reached a manager, so it had no effect."""


class LockedOut(NotSent):
    """A manager answers, but it and this client no longer accept each other's certificates."""


class Closed(Unavailable):
    """The program closed the client while a stream was open."""

    def __init__(self, message: str = "the client was closed", *, hint: str = "") -> None:
        super().__init__(message, hint=hint)


class Lost(OutcomeUnknown):
    """The connection to a manager broke, or the call timed out, so the call may or may not have run."""


class TimedOut(Lost):
    """The manager did not answer before the call's deadline."""

    def __init__(self, message: str = "the manager did not answer in time", *, hint: str = "") -> None:
        super().__init__(message, hint=hint)


def check_request_size(request: bytes) -> None:
    """Raise ResourceExhausted if an encoded request is larger than managers accept."""
    if len(request) > PIPELINE_CALL_BYTES:
        raise ResourceExhausted(
            f"a request of {len(request)} bytes is above the limit of {PIPELINE_CALL_BYTES}",
            hint="Split it into smaller requests.",
        )


def no_manager() -> InvalidArgument:
    return InvalidArgument("no manager address was given", hint="Give one or more addresses as HOST:2377.")


def unreachable(address: str, refused: Identity | None = None) -> NotSent:
    """Return the error for a failed connection. With `refused`, block to see if that is the cause."""
    if refused is not None and not address.startswith("unix:"):
        from swarmnet.client.lockout import diagnose

        if why := diagnose(refused, address):
            return LockedOut(
                f"this client is locked out of the manager at {address}: {why}",
                hint="Run `swarmnet swarm credentials create DIR` on a manager, and use the new files.",
            )
    return NotSent(
        f"cannot connect to the manager at {address}",
        hint="Check that it is running, and that the client certificate is from this swarm and not expired.",
    )


class RpcFailure(Protocol):
    """A failed gRPC call, from either the blocking or the asyncio API."""

    def code(self) -> Any: ...
    def details(self) -> str | None: ...
    def trailing_metadata(self) -> Iterable[Any] | None: ...


def manager_error(ended: RpcFailure) -> SwarmnetError | None:
    """Return the error that the manager put in the call's trailing metadata, or None."""
    from swarmnet.core import status  # imports google.rpc, which only errors need

    return status.error_in(ended.trailing_metadata())


def translate_error(ended: RpcFailure) -> SwarmnetError:
    """Return the manager's own error for a failed call, or Unavailable with the gRPC status."""
    if (error := manager_error(ended)) is not None:
        return error
    return Unavailable(f"{ended.code().name}: {ended.details()}", hint="Retry, or try another manager.")


# Names from earlier releases, kept for compatibility.
Ended = RpcFailure
why = translate_error
