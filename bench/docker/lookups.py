"""A task of bench/docker/dense.py. It runs as `python3 -c`, with only the standard library.

It looks up each of its arguments 20 times a second, and appends the time of each answer to /mnt/NAME.
"""

import os
import signal
import socket
import sys
import threading
import time
from contextlib import suppress

_NOERROR, _NXDOMAIN = 0, 3


def look_up(name: str) -> None:
    labels = b"".join(bytes([len(each)]) + each.encode() for each in name.split("."))
    query = b"\0\1\1\0\0\1\0\0\0\0\0\0" + labels + b"\0\0\1\0\1"
    expected = _NXDOMAIN if "." in name else _NOERROR
    log = os.open(f"/mnt/{name}", os.O_WRONLY | os.O_APPEND)
    resolver = socket.socket(type=socket.SOCK_DGRAM)
    resolver.settimeout(1)
    while True:
        with suppress(OSError):
            resolver.sendto(query, ("127.0.0.11", 53))
            if resolver.recv(512)[3] & 15 == expected:
                os.write(log, f"{time.monotonic()}\n".encode())
        time.sleep(0.05)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    for argument in sys.argv[1:]:
        threading.Thread(target=look_up, args=(argument,)).start()
    signal.pause()
