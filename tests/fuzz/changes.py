"""Random changes to valid samples: bytes, text, JSON or YAML values, and protobuf messages."""

from collections.abc import Iterator, Sequence
from copy import deepcopy
from random import Random
from typing import Any

from google.protobuf.message import Message

NUMBERS = (0, 1, -1, 65536, 2**31 - 1, 2**31, 2**32 - 1, 2**32, 2**63 - 1, 2**63, -(2**63), 2**64 - 1, 10**30)
PIECES = (*":/.,=-+@$%*#[]{}'\"\\ \t\n\0", "", "\u00b2", "\u0663", "\u00e4", "\u2028", "9" * 19, "9" * 5000)
VALUES = (None, True, False, 1.5, 1e300, float("nan"), "", "x", [], {}, [None], [[]], [{}], {"": None})


def damaged(raw: bytes, rng: Random) -> bytes:
    """Return `raw` with up to five short runs of bytes replaced, removed or inserted."""
    out = bytearray(raw)
    for _ in range(rng.randrange(6)):
        at = rng.randrange(len(out) + 1)
        out[at : at + rng.randrange(4)] = rng.randbytes(rng.randrange(4))
    return bytes(out)


def changed_text(text: str, rng: Random, pieces: Sequence[str] = PIECES) -> str:
    """Return `text` with a piece inserted, or in place of a part."""
    at = rng.choice((0, len(text), *(rng.randrange(len(text) + 1) for _ in range(4))))
    return text[:at] + rng.choice(pieces) + text[at + rng.choice((0, 0, 1, 1, 3, 20)) :]


def changed_value(value: Any, rng: Random, pieces: Sequence[str] = PIECES) -> Any:
    """Return a copy of nested lists and maps with one value removed, wrapped, edited or replaced."""
    top = [deepcopy(value)]
    places = list(_places(top))
    parent, key = rng.choice(places)
    match rng.randrange(9):
        case 0 if parent is not top:
            del parent[key]
        case 1:
            parent[key] = rng.choice(([parent[key]], {"a": parent[key]}))
        case 2:
            other, other_key = rng.choice(places)
            parent[key] = deepcopy(other[other_key])
        case 3 | 4 | 5 if isinstance(parent[key], str):
            parent[key] = changed_text(parent[key], rng, pieces)
        case 5 | 6:
            parent[key] = rng.choice(NUMBERS)
        case 7 if isinstance(parent, dict):
            parent[changed_text(key, rng, pieces)] = parent.pop(key)
        case _:
            parent[key] = deepcopy(rng.choice(VALUES))
    return top[0]


def _places(value: Any) -> Iterator[tuple[Any, Any]]:
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield value, key
            yield from _places(value[key])


def change_message(message: Message, rng: Random) -> None:
    """Clear or change one field at any depth of a message, preferring the fields that are set."""
    present = [field for field, _ in message.ListFields()]
    if not (fields := present if present and rng.random() < 0.7 else list(message.DESCRIPTOR.fields)):
        return
    name = rng.choice(fields).name
    value = getattr(message, name)
    if rng.random() < 0.1:
        message.ClearField(name)
    elif isinstance(value, Message):
        change_message(value, rng)
    elif isinstance(value, str | bytes | int | float):
        try:
            setattr(message, name, _changed_scalar(value, rng))
        except ValueError, TypeError:  # the number does not fit the field
            message.ClearField(name)
    elif value:
        key = rng.choice(sorted(value) if hasattr(value, "keys") else range(len(value)))
        if isinstance(value[key], Message) and rng.random() < 0.8:
            change_message(value[key], rng)
        elif isinstance(value[key], str | bytes):
            value[key] = _changed_scalar(value[key], rng)
        else:
            del value[key]
    elif hasattr(value, "add"):
        change_message(value.add(), rng)


def _changed_scalar(value: Any, rng: Random) -> Any:
    if isinstance(value, str | bytes):
        return changed_text(value, rng) if isinstance(value, str) else damaged(value, rng)
    return not value if isinstance(value, bool) else rng.choice(NUMBERS)
