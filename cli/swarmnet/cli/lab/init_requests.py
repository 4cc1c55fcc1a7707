"""Requests to a host's init process. Each is one word on a new connection, and has a one-message answer."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, Literal

from swarmnet.cli.lab.instance import Host, Instance
from swarmnet.core.errors import Unavailable

SOCKET: Final = "init"
MESSAGE_BYTES: Final = 65536
YES: Final = b"+"
NO: Final = b"-"
"""Any other answer is the text of an error."""

Request = Literal["power-on", "power-off", "keep-sockets", "has-kept-sockets", "take-sockets"]


def ask(lab: Instance, hosts: Sequence[Host], request: Request) -> bool:
    """Have the hosts carry out a request at the same time, and report whether all answered yes."""
    try:
        with ExitStack() as stack:
            sent = [stack.enter_context(send(lab.host_folder(host), request)) for host in hosts]
            answers = [each.recv(MESSAGE_BYTES) for each in sent]
    except OSError as error:
        raise Unavailable(f"cannot reach a host's init process: {error}", hint="Start a new lab.") from None
    for host, answer in zip(hosts, answers, strict=True):
        if answer not in (YES, NO):
            raise Unavailable(f"{request} failed on {host.name}: {answer.decode() or 'its init has ended'}")
    return NO not in answers


def send(host_folder: Path, request: Request) -> socket.socket:
    """Send a request, and return the connection on which the answer arrives."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect(str(host_folder / SOCKET))
        connection.send(request.encode())
        return connection.dup()
