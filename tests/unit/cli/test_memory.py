"""Commands that run for a long time release their garbage."""

import os
import socket
import subprocess
from pathlib import Path

import pytest
from tests.e2e.labs import SWARMNET


@pytest.mark.slow
def test_docker_api_does_not_grow_with_each_request(tmp_path):
    path = tmp_path / "docker.sock"
    argv = [SWARMNET, "-H", f"unix://{tmp_path}/none", "docker-api", "--engine=", f"--listen=unix://{path}"]

    def resident_bytes_after(requests):
        for _ in range(requests):
            with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as response:
                connection.connect(str(path))
                connection.sendall(b"GET /no/such/path HTTP/1.0\r\n\r\n")
                assert b"message" in response.read()
        return int(Path(f"/proc/{server.pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")

    with subprocess.Popen(argv, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout.readline()
            before = resident_bytes_after(4000)  # the heap grows for about 3,000 requests
            assert resident_bytes_after(2000) - before < 1_000_000
        finally:
            server.kill()
