"""Programs for the kernel's extended BPF: RFC 9669, on machines that are little-endian.

Besides those written for it, the one of frames.py: it reads the frame where that is, not by a call for each
value, and takes a third of the time where the kernel has no compiler for BPF.

    fast    while the first bytes of the frame lie in one piece, as those of nearly all do
    slow    else: the kernel puts them together first, and what is missing then is not in the frame
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, lru_cache
from typing import Final, NamedTuple, TypeAlias

from swarmnet.core.network.datapath import frames

INSTRUCTION: Final = struct.Struct("<BBhI")
_VALUE: Final = struct.Struct("<I")
"""The end of an instruction."""
_HOST: Final = "host"
"""The label of the step that names the link to which a frame is handed."""
_NOBODY: Final = "02:42:00:00:00:00"

WORD, HALF, BYTE, PUT_HALF = 0x61, 0x69, 0x71, 0x6A
_POINTER, _PUT_WORD, _EQUAL_64 = 0x79, 0x63, 0x15
COPY, ADD, SET, SHIFT, OR, AND, EXIT = 0xBF, 0x07, 0xB7, 0x67, 0x4F, 0x54, 0x95
GO_TO, PAST, CALL = 0x05, 0x2D, 0x85
EQUAL, OTHER, EQUAL_X, OTHER_X = 0x16, 0x56, 0x1E, 0x5E
_ABOVE, _AT_MOST, _AT_LEAST, _BELOW = 0x26, 0xB6, 0x36, 0xA6

RESULT, CONTEXT, FRAME, END, NEXT = 0, 1, 2, 3, 4
"""Registers. The program is called with the context, and ends with the answer."""
_X: Final = 5
_LENGTH, _MARK, _DATA, _DATA_END, _SOCKET = 0, 8, 76, 80, 168
"""Offsets in struct __sk_buff of linux/bpf.h."""
_FAMILY, _TYPE = 4, 8
"""Offsets in struct bpf_sock."""
_AF_INET, _AF_INET6, _SOCK_RAW = 2, 10, 3
FROM_PACKET_SOCKET, FROM_RAW_SOCKET = 0x53, 0x54
"""Marks that tell the host's firewall of packets whose headers a task may have written itself. They have none
of the bits that Kubernetes and Tailscale look at."""
_KEPT: Final = 6
"""The context, as a call takes the other registers."""
_REDIRECT, _PULL_DATA, _FULL_SOCKET = 23, 39, 95
_COMES_IN: Final = 1
_COMMON_BYTES: Final = 54
"""Up to the addresses of IPv6."""
_MOST_BYTES: Final = 90
"""That are ever looked at."""


class Step(NamedTuple):
    """An instruction on register `to`, from register `of`. `at`: an offset, or the label to go on at."""

    operation: int
    to: int = 0
    of: int = 0
    at: int | str = 0
    value: int = 0


Line: TypeAlias = Step | str
"""A string labels what follows."""

BEGIN: Final = (Step(WORD, FRAME, CONTEXT, _DATA), Step(WORD, END, CONTEXT, _DATA_END))

_NOTE_SOCKET: Final[tuple[Line, ...]] = (
    Step(_POINTER, CONTEXT, _KEPT, _SOCKET),
    Step(_EQUAL_64, CONTEXT, at="noted", value=0),
    Step(CALL, value=_FULL_SOCKET),
    Step(_EQUAL_64, RESULT, at="noted", value=0),
    Step(SET, NEXT, value=FROM_PACKET_SOCKET),
    Step(WORD, _X, RESULT, _FAMILY),
    Step(EQUAL, _X, at="of IP", value=_AF_INET),
    Step(OTHER, _X, at="note", value=_AF_INET6),
    "of IP",
    Step(SET, NEXT, value=FROM_RAW_SOCKET),
    Step(WORD, _X, RESULT, _TYPE),
    Step(OTHER, _X, at="noted", value=_SOCK_RAW),
    "note",
    Step(_PUT_WORD, _KEPT, NEXT, _MARK),
    "noted",
    Step(COPY, CONTEXT, _KEPT),
)
"""A frame still belongs to the socket that sent it when it comes out of a veth."""


def require_bytes(size: int, otherwise: str = "pass") -> tuple[Step, ...]:
    """Go there unless that many bytes lie in one piece; the kernel wants that seen before they are read."""
    return Step(COPY, NEXT, FRAME), Step(ADD, NEXT, value=size), Step(PAST, NEXT, END, otherwise)


def assemble(lines: Iterable[Line]) -> bytes:
    """The instructions, as the kernel takes them."""
    steps, places = frames.resolve_labels(lines)
    return b"".join(
        INSTRUCTION.pack(
            step.operation,
            step.of << 4 | step.to,
            places[step.at] - number - 1 if isinstance(step.at, str) else step.at,
            step.value & 0xFFFFFFFF,
        )
        for number, step in enumerate(steps)
    )


def program(blocked: tuple[str, ...] = (), owner: str = "", host: int = 0) -> bytes:
    """The program that `frames.program` describes, as eBPF.

    What passes is handed to the link with the index `host`, if there is one, as if it had come in there,
    with a mark that tells of a raw or packet socket.
    """
    template, places = _template(blocked, owned=bool(owner), handed_on=bool(host))
    values = {frames.OWNER: _turned(frames.address_in(owner), 4)} if owner else {}
    if host:
        values[_HOST] = host
    code = bytearray(template)
    for label, value in values.items():
        for way in ("fast", "slow"):
            _VALUE.pack_into(code, INSTRUCTION.size * (places[f"{way} {label}"] + 1) - _VALUE.size, value)
    return bytes(code)


@lru_cache(maxsize=256)
def _template(blocked: tuple[str, ...], *, owned: bool, handed_on: bool) -> tuple[bytes, dict[str, int]]:
    """The program without its owner and host, and the places of its labels. Each task has a program of its
    own, and to assemble one would be a twentieth of its start."""
    lines = frames.lines(blocked, _NOBODY if owned else "")
    steps = (
        Step(COPY, _KEPT, CONTEXT),
        *(_NOTE_SOCKET if handed_on else ()),
        *BEGIN,
        *require_bytes(_COMMON_BYTES, "slow"),
        *_translated(lines, "fast", handed_on=handed_on, known=_COMMON_BYTES, lacking="slow"),
        "slow",
        Step(WORD, FRAME, _KEPT, _LENGTH),
        Step(_AT_MOST, FRAME, at="put together", value=_MOST_BYTES),
        Step(SET, FRAME, value=_MOST_BYTES),
        "put together",
        Step(COPY, CONTEXT, _KEPT),
        Step(CALL, value=_PULL_DATA),
        Step(EQUAL, RESULT, 0, "read", 0),
        Step(SET, RESULT, value=frames.DROP),
        Step(EXIT),
        "read",
        Step(COPY, CONTEXT, _KEPT),
        *BEGIN,
        *_translated(lines, "slow", handed_on=handed_on),
    )
    return assemble(steps), frames.resolve_labels(steps)[1]


@cache
def legacy_program() -> bytes:
    """The program of release 0.1.0, which read only the linear part of a frame's buffer."""
    return assemble((*BEGIN, *_translated(frames.lines((), legacy=True), "")))


_SIZES: Final = {frames.BYTE: 1, frames.HALF: 2, frames.WORD: 4}
_TESTS: Final = {
    frames.EQUAL: (EQUAL, OTHER),
    frames.EQUAL_X: (EQUAL_X, OTHER_X),
    frames.ABOVE: (_ABOVE, _AT_MOST),
    frames.AT_LEAST: (_AT_LEAST, _BELOW),
}
"""Each test, and its opposite."""


def _translated(
    lines: Sequence[frames.Line], name: str, *, handed_on: bool = False, known: int = 0, lacking: str = ""
) -> Iterator[Line]:
    """Numbers stay as they are in the frame; what they are compared with is turned round instead.

    `name` tells these labels from others. `known` bytes can be read; where more are needed and are not there,
    go to `lacking`, or let the frame pass.
    """
    size = 0
    at_labels: dict[str, int] = {}
    for line in lines:
        if isinstance(line, str):
            known = min(known, at_labels.get(line, known))
            yield f"{name} {line}"
            continue
        operation, operand, *labels = line
        yes, no = (f"{name} {each}" if each else "" for each in labels)
        for label in filter(None, labels):
            at_labels[label] = min(known, at_labels.get(label, known))
        if operation in _SIZES:
            size = _SIZES[operation]
            if operand + size > known:
                known = operand + size
                yield from require_bytes(known, lacking or f"{name} pass")
            yield from _load(operand, size)
        elif operation == frames.TO_X:
            yield Step(COPY, _X, RESULT)
        elif operation == frames.AND:
            yield Step(AND, RESULT, value=_turned(operand, size))
        elif operation == frames.RETURN:
            yield from _end(operand, name, handed_on=handed_on)
        elif operation == frames.GO_TO:
            yield Step(GO_TO, at=yes)
        else:
            yield from _test(operation, _turned(operand, size), yes, no)


def _end(verdict: int, name: str, *, handed_on: bool) -> Iterator[Line]:
    if handed_on and verdict == frames.PASS:
        yield from (
            f"{name} {_HOST}",
            Step(SET, CONTEXT),
            Step(SET, FRAME, value=_COMES_IN),
            Step(CALL, value=_REDIRECT),
        )
    else:
        yield Step(SET, RESULT, value=verdict)
    yield Step(EXIT)


def _load(at: int, size: int) -> Iterator[Step]:
    """A word that lies across two, as the kernel has frames in memory, is put together."""
    if size == 4 and (at + 2) % 4:
        yield Step(HALF, RESULT, FRAME, at)
        yield Step(HALF, NEXT, FRAME, at + 2)
        yield Step(SHIFT, NEXT, value=16)
        yield Step(OR, RESULT, NEXT)
    else:
        yield Step({1: BYTE, 2: HALF, 4: WORD}[size], RESULT, FRAME, at)


def _test(operation: int, value: int, yes: str, no: str) -> Iterator[Step]:
    test, opposite = _TESTS[operation]
    of = _X if operation == frames.EQUAL_X else 0
    if yes:
        yield Step(test, RESULT, of, yes, value)
        if no:
            yield Step(GO_TO, at=no)
    else:
        yield Step(opposite, RESULT, of, no, value)


def _turned(value: int, size: int) -> int:
    return int.from_bytes(value.to_bytes(size), "little")
