"""A command in qemu has the host's files, streams and terminal, and can forward a port."""

import shlex
import socket
import subprocess
import sys

from tests.e2e.labs import SWARMNET
from tests.e2e.terminal import Terminal
from tests.support.timeouts import NEVER_S

IN_QEMU = ("lab", "kernel", "--kernel=qemu", "--", "sh", "-c")
SERVER = """
import socket
from swarmnet.cli.lab.port_forwarding import publish
server = socket.create_server(("127.0.0.1", 80))
print(publish(80, 0), flush=True)
print(server.accept()[0].makefile().readline(), end="")
"""


def test_files_ports_output_and_status_are_shared(tmp_path):
    (tmp_path / "in").write_text("old\n")
    server = shlex.join([sys.executable, "-c", SERVER])
    script = f"cat in >&2; {server}; cat in >out; head -c 1000000 /dev/zero; exit 9"
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with (
        subprocess.Popen([SWARMNET, *IN_QEMU, script], cwd=tmp_path, **pipes) as guest,
        socket.create_connection(("127.0.0.1", int(guest.stdout.readline()))) as connection,
    ):
        (tmp_path / "in").write_text("changed")
        connection.sendall(b"hello\n")
        out, err = guest.communicate()
    assert (guest.returncode, out) == (9, b"hello\n" + bytes(1000000))
    assert err.endswith(b"old\n")
    assert (tmp_path / "out").read_text() == "changed"


def test_terminal_passes_its_size_keys_and_ctrl_c(monkeypatch):
    monkeypatch.setattr("tests.e2e.terminal.TIMEOUT_S", NEVER_S)
    for name in ("COLUMNS", "LINES"):
        monkeypatch.delenv(name, raising=False)
    script = "trap 'echo interrupted' INT; stty size; read word; echo got $word; while :; do sleep 1; done"
    with Terminal("", *IN_QEMU, script, rows=31, columns=97) as terminal:
        terminal.expect("31 97")
        terminal.type("this\r")
        terminal.expect("got this")
        terminal.type("\x03")
        terminal.expect("interrupted")
