"""The application of bench/availability.py. It runs as `python3 -c`, with only the standard library.

server PORT                   answers each request with $TASK, and exits at once on SIGTERM or CRASH
client HOST PORT SWITCH LOG   starts ten requests a second while the file SWITCH exists, and logs each
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import socket
import sys
import threading
import time
from contextlib import suppress

INTERVAL_S = 0.1
STARTED = "started"
CRASH = b"!"
STARTUP_S = 1.0
_TIMEOUT_S = 3.0


def serve(port: int, name: str) -> None:
    def answer(connection: socket.socket) -> None:
        with connection, suppress(OSError):
            connection.settimeout(_TIMEOUT_S)
            if connection.recv(1) == CRASH:
                os._exit(1)
            connection.sendall(name.encode())

    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    time.sleep(STARTUP_S)
    listener = socket.create_server(("", port), backlog=1024)
    while True:
        threading.Thread(target=answer, args=(listener.accept()[0],)).start()


def request(host: str, port: int, number: int, began: float, log: int) -> None:
    try:
        with socket.create_connection((host, port), _TIMEOUT_S) as connection:
            connection.sendall(b"?")
            server = connection.recv(100).decode()
        error = "" if server else "closed without an answer"
    except OSError as cause:
        server, error = "", str(cause)
    os.write(log, f"{json.dumps([number, began, time.monotonic() - began, server, error])}\n".encode())


def send_requests(host: str, port: int, switch: str, file: str) -> None:
    """Give each request its own thread, so that one that waits does not hide the following ones."""
    log, numbers = os.open(file, os.O_WRONLY | os.O_APPEND), itertools.count()
    os.write(log, f"{STARTED}\n".encode())
    while True:
        if os.access(switch, os.F_OK):
            threading.Thread(target=request, args=(host, port, next(numbers), time.monotonic(), log)).start()
        time.sleep(INTERVAL_S - time.monotonic() % INTERVAL_S)


if __name__ == "__main__":
    if sys.argv[1] == "server":
        serve(int(sys.argv[2]), os.environ["TASK"])
    else:
        send_requests(sys.argv[2], int(sys.argv[3]), sys.argv[4], sys.argv[5])
