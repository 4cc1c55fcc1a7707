"""Both ends of the lookups under an egress rule. It runs as `python3 -c`, with only the standard library.

server ADDRESS         answers each query with a new address, as an object store or a CDN does
client NAME SWITCH LOG resolves NAME ten times a second while the file SWITCH exists, and logs "BEGAN TOOK"
"""

import itertools
import os
import socket
import sys
import time

_INTERVAL_S = 0.1
_FAILURE_S = 5.0
"""What a failed lookup adds to its time: a resolver's timeout."""
_HEADER = b"\x81\x80\0\1\0\1\0\0\0\0"
_RECORD = b"\xc0\x0c\0\1\0\1\0\0\0\5\0\4\xc6\x13"
"""An A record of the queried name with a TTL of 5 s, up to the middle of an address in 198.19.0.0/16."""


def serve(address: str) -> None:
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((address, 53))
    for host in itertools.cycle(range(1, 65535)):
        query, client = server.recvfrom(1500)
        question = query[12 : query.index(0, 12) + 5]
        server.sendto(query[:2] + _HEADER + question + _RECORD + host.to_bytes(2, "big"), client)


def look_up(name: str, switch: str, file: str) -> None:
    log = os.open(file, os.O_WRONLY | os.O_APPEND)
    while True:
        time.sleep(_INTERVAL_S)
        if os.access(switch, os.F_OK):
            began, penalty_s = time.monotonic(), 0.0
            try:
                socket.gethostbyname(name)
            except OSError:
                penalty_s = _FAILURE_S
            os.write(log, f"{began} {time.monotonic() - began + penalty_s}\n".encode())


if __name__ == "__main__":
    if sys.argv[1] == "server":
        serve(sys.argv[2])
    else:
        look_up(*sys.argv[2:])
