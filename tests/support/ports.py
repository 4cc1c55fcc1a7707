"""Free TCP ports for servers that tests start."""

import fcntl
import os
import random
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_PORTS: Final = range(12_000, 32_000)
"""Ports below ip_local_port_range, so that no outgoing connection takes one before its server listens."""
_choose: Final = random.SystemRandom().choice
_allocated: Final[set[int]] = set()
_LOCK_PATH: Final = f"/tmp/swarmnet-tests-ports-{os.geteuid()}"  # a user cannot open that of root
_LOCK_FILE: Final = os.open(_LOCK_PATH, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
"""A lock file. A process locks one byte for each port it allocates, as its server may listen much later."""


def free_port() -> int:
    """Return a port that is free on 127.0.0.1 and that no running test process has allocated."""
    while True:
        port = _choose(_PORTS)
        if port in _allocated:
            continue
        with socket.socket() as probe:
            try:
                fcntl.lockf(_LOCK_FILE, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
                probe.bind(("127.0.0.1", port))  # after locking, or this could block another test's server
            except OSError:
                continue
        _allocated.add(port)
        return port


@contextmanager
def silent_address() -> Iterator[str]:
    """Yield an address at which connecting hangs: its accept queue is full, so the kernel drops each SYN."""
    with socket.socket() as full, socket.socket() as first:
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        first.connect(full.getsockname())
        yield f"127.0.0.1:{full.getsockname()[1]}"
