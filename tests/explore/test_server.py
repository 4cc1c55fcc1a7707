"""The program of the explorer's tasks, on loopback."""

import socket
import subprocess
import sys
from pathlib import Path

from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually


def test_a_greeting_reaches_only_clients_that_have_their_answer():
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = unused.getsockname()
    argv = [sys.executable, Path(__file__).with_name("driver") / "server.py", str(address[1])]
    with (
        subprocess.Popen(argv, env={"SWARMNET_TASK_ID": "a1"}) as server,
        socket.socket() as waiting,
        socket.socket(type=socket.SOCK_DGRAM) as control,
    ):
        try:
            eventually(lambda: waiting.connect_ex(address) == 0)
            with socket.create_connection(address, TIMEOUT_S) as answered:
                answered.send(b"?")
                answered.recv(99)
                control.sendto(b"greet", address)
                assert answered.recv(99) == b"hello"
            waiting.send(b"?")
            assert waiting.recv(99).startswith(b"a1 ")
        finally:
            server.kill()
