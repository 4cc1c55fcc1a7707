"""Untrusted text cannot forge log lines or control a terminal, and impatient callers log no errors."""

import json
import subprocess
import sys

import pytest

from swarmnet.core.text.plain import CONTROL
from swarmnet.host.daemon.logs import FORMATS, _renderer

HOSTILE = "\x1b]0;title\x07\x1b[2J\r\nlevel=error event=forged\x9b1A\u202eend"


@pytest.mark.parametrize("form", FORMATS)
def test_logged_text_is_one_line_without_control_characters(form: str) -> None:
    line = str(_renderer(form)(None, "", {"event": "image refused", "error": HOSTILE}))
    assert CONTROL.search(line) is None
    if form == "json":
        assert json.loads(line)["error"] == HOSTILE
    else:
        assert r"\x1b]0;title\x07" in line


SERVER = """
import asyncio, sys, grpc
from grpc._cython.cygrpc import ExecuteBatchError
from swarmnet.host.daemon import logs

reached = asyncio.Event()

async def fail(request, context):
    if request == b"bug":
        raise ValueError("a real bug")
    reached.set()
    raise ExecuteBatchError  # as sending does if gRPC has yet to notice that the caller is gone

async def main():
    methods = {"Fail": grpc.unary_unary_rpc_method_handler(fail)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Test", methods)])
    server.add_insecure_port(sys.argv[1])
    await server.start()
    async with grpc.aio.insecure_channel(sys.argv[1]) as channel:
        abandoned = channel.unary_unary("/Test/Fail")(b"")
        await reached.wait()
        await channel.unary_unary("/Test/Fail")(b"bug").code()
        abandoned.cancel()
    await server.stop(None)

logs.configure("logfmt", "info")
asyncio.run(main())
"""


@pytest.mark.slow
def test_an_answer_to_a_caller_that_gave_up_is_no_error(tmp_path):
    argv = [sys.executable, "-c", SERVER, "unix:socket"]
    logged = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=True).stderr
    assert ["a real bug" in each for each in logged.splitlines() if "level=error" in each] == [True]
