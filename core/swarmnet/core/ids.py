"""Object ids (128 random bits as 25 base36 digits, as in docker swarm) and name validation."""

from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import MAX_NAME_LENGTH

ID_LENGTH: Final = 25
SHORT_ID_LENGTH: Final = 12
STACK_IMAGE_LABEL: Final = "com.docker.stack.image"
STACK_LABEL: Final = "com.docker.stack.namespace"
"""The label that names an object's stack."""
_SERVICE_DIGITS: Final = 9
NO_SERVICE: Final = "0" * _SERVICE_DIGITS
"""The id suffix of tasks that belong to no service."""
_DIGITS: Final = "0123456789abcdefghijklmnopqrstuvwxyz"


def to_base36(raw: bytes, length: int) -> str:
    """Encode a big-endian number as `length` base36 digits. Raise ValueError if it does not fit."""
    number = int.from_bytes(raw, "big")
    digits = []
    for _ in range(length):
        number, digit = divmod(number, 36)
        digits.append(_DIGITS[digit])
    if number:
        raise ValueError(f"{len(raw)} bytes do not fit {length} base36 digits")
    return "".join(reversed(digits))


def from_base36(text: str, size: int) -> bytes:
    """Decode base36 digits to `size` bytes. Raise ValueError for other characters or on overflow."""
    if not text or any(c not in _DIGITS for c in text):
        raise ValueError("the text is not base36")
    try:
        return int(text, 36).to_bytes(size, "big")
    except OverflowError as error:
        raise ValueError(f"the base36 number needs more than {size} bytes") from error


def make_id(random16: bytes) -> str:
    """Return the object id that encodes 16 random bytes."""
    if len(random16) != 16:
        raise ValueError("an object id must be made from exactly 16 random bytes")
    return to_base36(random16, ID_LENGTH)


def id_of_request(request_id: str, random16: bytes) -> str:
    """Return the id of the object that a request creates in a cluster store.

    The caller can choose such an id; see core/store/calls.py. A request without an id gets a random one.
    """
    from hashlib import sha256  # imported late: it loads OpenSSL, which most commands do not need

    made = sha256(b"swarmnet/1 request" + request_id.encode()).digest()[:16] if request_id else random16
    return make_id(made)


def make_task_id(random16: bytes, service_id: str) -> str:
    """Return a task id that ends in the same nine digits as its service's id.

    The managers' signature of an endpoint covers the task id, so it also binds the endpoint to its service at
    no extra size. Callers must therefore be unable to choose these digits in a service or attachment id. The
    remaining 16 random digits carry 82 bits.
    """
    return make_id(random16)[:-_SERVICE_DIGITS] + service_id[-_SERVICE_DIGITS:]


def make_attachment_id(random16: bytes) -> str:
    """Return the id of a task that belongs to no service."""
    return make_task_id(random16, NO_SERVICE)


def service_mark(id_: str) -> str:
    """Return the id suffix that a service shares with its tasks."""
    return id_[-_SERVICE_DIGITS:]


def is_id(text: str) -> bool:
    return len(text) == ID_LENGTH and all(c in _DIGITS for c in text)


def check_name(text: str, what: str, *, longest: int = MAX_NAME_LENGTH) -> str:
    """Return `text` if it is a valid object name; otherwise raise InvalidArgument.

    A name consists of letters, digits, `_`, `.` and `-`, and starts with a letter or digit.
    """
    allowed = all(c.isascii() and (c.isalnum() or c in "_.-") for c in text)
    if not text or len(text) > longest or not allowed or not text[0].isalnum():
        raise InvalidArgument(
            f"invalid {what} name {text!r}",
            hint=f"Use 1 to {longest} of the characters a-z A-Z 0-9 _ . - and start with a letter or digit.",
        )
    return text
