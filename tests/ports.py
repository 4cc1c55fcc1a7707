"""Free TCP ports for servers that tests start."""

from __future__ import annotations

import fcntl
import os
import random
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_PORTS: Final = range(12_000, 32_000)
"""Below those that Linux gives outgoing connections (ip_local_port_range): one of these would take a port
that was free a moment ago."""
_choose: Final = random.SystemRandom().choice
_given: Final[set[int]] = set()
_TAKEN: Final = os.open("/tmp/swarmnet-tests-ports", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
"""A process locks the byte of each port that it was given: its server may listen only seconds later."""


def free_port() -> int:
    """Nobody listens there on 127.0.0.1, and no test process that still runs was given it before."""
    while True:
        port = _choose(_PORTS)
        if port in _given:
            continue
        with socket.socket() as probe:
            try:
                fcntl.lockf(_TAKEN, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
                probe.bind(("127.0.0.1", port))  # only now: it would be in the way of another's server
            except OSError:
                continue
        _given.add(port)
        return port


@contextmanager
def silent_address() -> Iterator[str]:
    """Where nobody answers, not even with a refusal: the queue is full, so the kernel drops what comes."""
    with socket.socket() as full, socket.socket() as first:
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        first.connect(full.getsockname())
        yield f"127.0.0.1:{full.getsockname()[1]}"
