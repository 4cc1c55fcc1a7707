"""Requests to a host's init process. Each is one word on a new connection, and has a one-message answer."""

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
"""Any other answer is the text of an error, with its hint on the next line."""

Request = Literal[
    "power-on", "power-off", "keep-sockets", "has-kept-sockets", "take-sockets",
    "can-attach-disk", "attach-disk", "fill-disk", "freeze-disk", "protect-disk", "heal-disk",
    "is-disk-frozen",
]  # fmt: skip


def ask(lab: Instance, hosts: Sequence[Host], request: Request) -> bool:
    """Have the hosts carry out a request at the same time, and report whether all answered yes."""
    answers = exchange(lab, hosts, request)
    for host, answer in zip(hosts, answers, strict=True):
        if answer not in (YES, NO):
            raise Unavailable(f"{request} failed on {host.name}: {answer.decode()}")
    return NO not in answers


def exchange(lab: Instance, hosts: Sequence[Host], request: Request) -> list[bytes]:
    """Send a request to all the hosts, and return their answers."""
    try:
        with ExitStack() as stack:
            sent = [stack.enter_context(send(lab.host_folder(host), request)) for host in hosts]
            return [each.recv(MESSAGE_BYTES) or b"its init has ended" for each in sent]
    except OSError as error:
        raise Unavailable(f"cannot reach a host's init process: {error}", hint="Start a new lab.") from None


def send(host_folder: Path, request: Request) -> socket.socket:
    """Send a request, and return the connection on which the answer arrives."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.connect(str(host_folder / SOCKET))
        connection.send(request.encode())
        return connection.dup()
