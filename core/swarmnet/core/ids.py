"""Identifiers: 128 random bits written as 25 characters of base36, as docker's swarm writes them."""

from __future__ import annotations

from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import MAX_NAME_LENGTH

ID_LENGTH: Final = 25
SHORT_ID_LENGTH: Final = 12
_SERVICE_DIGITS: Final = 9
NO_SERVICE: Final = "0" * _SERVICE_DIGITS
"""The mark of tasks that belong to no service."""
_DIGITS: Final = "0123456789abcdefghijklmnopqrstuvwxyz"


def to_base36(raw: bytes, length: int) -> str:
    """Write `raw`, a big-endian number, as `length` base36 digits. ValueError when it does not fit."""
    number = int.from_bytes(raw, "big")
    digits = []
    for _ in range(length):
        number, digit = divmod(number, 36)
        digits.append(_DIGITS[digit])
    if number:
        raise ValueError(f"{len(raw)} bytes do not fit {length} base36 digits")
    return "".join(reversed(digits))


def from_base36(text: str, size: int) -> bytes:
    """Read what to_base36 wrote. ValueError for another alphabet or a number above `size` bytes."""
    if not text or any(c not in _DIGITS for c in text):
        raise ValueError("not base36")
    try:
        return int(text, 36).to_bytes(size, "big")
    except OverflowError as error:
        raise ValueError(f"more than {size} bytes") from error


def make_id(random16: bytes) -> str:
    """An identifier from 16 random bytes."""
    if len(random16) != 16:
        raise ValueError("an id takes 16 random bytes")
    return to_base36(random16, ID_LENGTH)


def id_of_request(request_id: str, random16: bytes) -> str:
    """Return the id of the object that a request creates in a cluster store, or before cluster version 0.3.

    The caller can choose such an id; see core/store/calls.py. A request without an id gets a random one.
    """
    from hashlib import sha256  # with OpenSSL, which most commands do without

    made = sha256(b"swarmnet/1 request" + request_id.encode()).digest()[:16] if request_id else random16
    return make_id(made)


def make_task_id(random16: bytes, service_id: str) -> str:
    """The id of a service's task, which ends with the same digits as the service's id.

    The managers' signature of an endpoint covers the task id, so it also says, without an extra byte, which
    service the endpoint belongs to. No caller may therefore be able to choose these digits, in the id of a
    service or of an attachment. 16 random digits are left, which is 82 bits.
    """
    return make_id(random16)[:-_SERVICE_DIGITS] + service_id[-_SERVICE_DIGITS:]


def make_attachment_id(random16: bytes) -> str:
    """Return the id of a task that belongs to no service."""
    return make_task_id(random16, NO_SERVICE)


def service_mark(id_: str) -> str:
    """The digits that the ids of a service and of its tasks have in common."""
    return id_[-_SERVICE_DIGITS:]


def is_id(text: str) -> bool:
    return len(text) == ID_LENGTH and all(c in _DIGITS for c in text)


def check_name(text: str, what: str, *, longest: int = MAX_NAME_LENGTH) -> str:
    """A name an operator gave: letters, digits, `_`, `.` and `-`, starting with a letter or digit."""
    allowed = all(c.isascii() and (c.isalnum() or c in "_.-") for c in text)
    if not text or len(text) > longest or not allowed or not text[0].isalnum():
        raise InvalidArgument(
            f"invalid {what} name {text!r}",
            hint=f"Use 1 to {longest} of the characters a-z A-Z 0-9 _ . - and start with a letter or digit.",
        )
    return text
