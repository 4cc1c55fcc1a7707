"""A server that sends one line per connection. On SIGTERM it drains its backlog and exits."""

from __future__ import annotations

import os
import signal
import socket
from typing import Final

PORT: Final = 80
_ACCEPT_TIMEOUT_S: Final = 0.2


def main() -> None:
    ending: list[int] = []
    with socket.create_server(("0.0.0.0", PORT), backlog=128) as server:

        def end(number: int, _frame: object) -> None:
            ending.append(number)
            server.settimeout(_ACCEPT_TIMEOUT_S)

        signal.signal(signal.SIGTERM, end)
        server.settimeout(_ACCEPT_TIMEOUT_S)
        while True:
            try:
                caller, _ = server.accept()
            except TimeoutError:
                if ending:
                    return
                continue
            with caller:
                try:
                    caller.sendall(f"{os.environ.get('TURN', '')} {socket.gethostname()}\n".encode())
                except OSError:
                    continue  # the client has disconnected, as health checks do


if __name__ == "__main__":
    main()
