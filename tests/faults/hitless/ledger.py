"""Counters of sent and received datagrams, in a file that the experiment, sender and receiver all map.

    8 bytes each   RATE, MARK                              written by the experiment
                   SENT                                    written by the sender
                   REORDERED, STRAYED, DROPPED, DELAY_NS   written by the receiver
    1 byte each    the receive count of each datagram      written by the receiver

Every field has one writer and is accessed as one aligned word, so no lock is needed. `struct` cannot be used:
it writes zeros first, and then byte by byte.
"""

import mmap
from enum import IntEnum
from pathlib import Path
from typing import Final

MAX_DATAGRAMS: Final = 1 << 27
_HEAD_BYTES: Final = 64


class Field(IntEnum):
    """The header fields, by index.

    RATE        datagrams per second, over all streams
    MARK        incremented when a measurement interval begins
    SENT        datagrams sent so far, which are numbered from 0
    REORDERED   datagrams received after a later one of their stream
    STRAYED     datagrams received by the wrong task
    DROPPED     datagrams dropped by a full receiving socket
    DELAY_NS    the longest transit time since MARK changed
    """

    RATE = 0
    MARK = 1
    SENT = 2
    REORDERED = 3
    STRAYED = 4
    DROPPED = 5
    DELAY_NS = 6


class Ledger:
    """The mapped counter file. It is sparse, and is created if it does not exist."""

    def __init__(self, path: Path) -> None:
        with path.open("a+b") as file:
            file.truncate(_HEAD_BYTES + MAX_DATAGRAMS)
            self._memory = mmap.mmap(file.fileno(), _HEAD_BYTES + MAX_DATAGRAMS)
        head = memoryview(self._memory)[:_HEAD_BYTES]
        self._numbers, self._reals = head.cast("Q"), head.cast("d")

    def get(self, field: Field) -> int:
        return int(self._numbers[field])

    def put(self, field: Field, value: int) -> None:
        self._numbers[field] = value

    @property
    def rate_per_s(self) -> float:
        return float(self._reals[Field.RATE])

    @rate_per_s.setter
    def rate_per_s(self, rate: float) -> None:
        self._reals[Field.RATE] = rate

    def record_arrival(self, number: int) -> None:
        """Increment the datagram's receive count, which saturates at 255."""
        place = _HEAD_BYTES + number
        self._memory[place] = min(self._memory[place] + 1, 255)

    def receive_counts(self, first: int, end: int) -> bytes:
        """Return the receive counts of the datagrams from `first` up to, but excluding, `end`."""
        return self._memory[_HEAD_BYTES + first : _HEAD_BYTES + end]
