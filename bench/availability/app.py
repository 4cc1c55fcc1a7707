"""The application of bench/availability. It runs as `python3 -c`, with only the standard library.

server PORT                   answers each request with $TASK, and exits at once on SIGTERM or CRASH
client HOST PORT SWITCH LOG   starts ten requests a second while the file SWITCH exists, and logs each

For each request, the server first prints a line if $VERBOSE is set, and creates the file $CACHE if that is.
It begins to listen after $STARTUP_S seconds, by default one.
While SWITCH.pool exists, the client sends as many requests over open connections, and logs them in LOG.pool.
While SWITCH.cached exists, it uses the address that HOST last had, without a lookup.
If $FIRST_ADDRESS is set, a request tries only the first address of HOST.
"""

import itertools
import json
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress

INTERVAL_S = 0.1
STARTED = "started"
CRASH = b"!"
STARTUP_S = 1.0
POOL_SIZE = 4
_KEEP_OPEN = b"+"
_TIMEOUT_S = 3.0
_POOL_TIMEOUT_S = 120.0
"""Far beyond every target. It only lets the benchmark end if a connection hangs."""
_LINE = b"x" * 16000 + b"\n"
_last_addresses: dict[str, str] = {}


def serve(port: int, name: str) -> None:
    def answer(connection: socket.socket) -> None:
        with connection, suppress(OSError):
            connection.settimeout(_TIMEOUT_S)
            while (kind := connection.recv(1)) == _KEEP_OPEN:
                connection.settimeout(None)
                connection.sendall(name.encode())
            if kind == CRASH:
                os._exit(1)
            if "VERBOSE" in os.environ:
                os.write(1, _LINE)
            if "CACHE" in os.environ:
                open(os.environ["CACHE"], "w").close()
            connection.sendall(name.encode())

    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    time.sleep(float(os.environ.get("STARTUP_S", STARTUP_S)))
    listener = socket.create_server(("", port), backlog=1024)
    while True:
        threading.Thread(target=answer, args=(listener.accept()[0],)).start()


def request(host: str, port: int, number: int, began: float, log: int) -> None:
    try:
        address = socket.gethostbyname(host) if "FIRST_ADDRESS" in os.environ else host
        with socket.create_connection((address, port), _TIMEOUT_S) as connection:
            _last_addresses[host] = connection.getpeername()[0]
            connection.sendall(b"?")
            server = connection.recv(100).decode()
        error = "" if server else "closed without an answer"
    except OSError as cause:
        server, error = "", str(cause)
    record(log, number, began, server, error)


def record(log: int, number: int, began: float, server: str, error: str) -> None:
    os.write(log, f"{json.dumps([number, began, time.monotonic() - began, server, error])}\n".encode())


def open_log(file: str) -> int:
    log = os.open(file, os.O_WRONLY | os.O_APPEND)
    os.write(log, f"{STARTED}\n".encode())
    return log


def reuse_connection(host: str, port: int, switch: str, numbers: Iterator[int], log: int) -> None:
    """Send requests over one connection, and open another only after a request has failed."""
    connection = None
    while True:
        server = ""
        if os.access(switch, os.F_OK):
            number, began = next(numbers), time.monotonic()
            try:
                connection = connection or socket.create_connection((host, port), _TIMEOUT_S)
                connection.settimeout(_POOL_TIMEOUT_S)
                connection.sendall(_KEEP_OPEN)
                server = connection.recv(100).decode()
                error = "" if server else "closed without an answer"
            except OSError as cause:
                error = str(cause)
            record(log, number, began, server, error)
        if connection and not server:
            connection.close()
            connection = None
        time.sleep(POOL_SIZE * INTERVAL_S)


def send_requests(host: str, port: int, switch: str, file: str) -> None:
    """Give each request its own thread, so that one that waits does not hide the following ones."""
    log, numbers = open_log(file), itertools.count()
    pool = (host, port, f"{switch}.pool", itertools.count(), open_log(f"{file}.pool"))
    for _ in range(POOL_SIZE):
        threading.Thread(target=reuse_connection, args=pool).start()
    while True:
        if os.access(switch, os.F_OK):
            server = _last_addresses[host] if os.access(f"{switch}.cached", os.F_OK) else host
            threading.Thread(
                target=request, args=(server, port, next(numbers), time.monotonic(), log)
            ).start()
        time.sleep(INTERVAL_S - time.monotonic() % INTERVAL_S)


if __name__ == "__main__":
    if sys.argv[1] == "server":
        serve(int(sys.argv[2]), os.environ["TASK"])
    else:
        send_requests(sys.argv[2], int(sys.argv[3]), sys.argv[4], sys.argv[5])
