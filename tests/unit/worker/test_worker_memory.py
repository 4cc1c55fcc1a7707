"""A worker process wipes the memory that it frees."""

import asyncio
import ctypes
import os
import secrets
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from tests.e2e import forensics
from tests.e2e.forensics import KeyMaterial, found
from tests.support.timeouts import TIMEOUT_S

from swarmnet.host.runtime.memory import wiping_environment
from swarmnet.worker.system import memory

_READ_FREED = """
import ctypes
text = b"to be found " * int("20")
address = id(text) + bytes.__basicsize__ - 1
assert ctypes.string_at(address, 12) == b"to be found "
del text
print(ctypes.string_at(address, 12) == b"to be found ")
"""

_HOLD = """
import os
from swarmnet.core.network.keys.derivation import EpochSecret, esp_key
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.system.memory import collect_frozen

def wait():
    collect_frozen()
    os.write(1, b".")
    os.read(0, 1)

def hold():
    epoch = EpochSecret("net", 1, SecretBytes(os.read(0, 32)))
    key = esp_key(epoch, "w1", "w2")
    wait()

SecretBytes(os.read(0, 32)).reveal()
wait()
hold()
wait()
"""


def test_wiping_environment_is_idempotent() -> None:
    wiping = wiping_environment({"PATH": "/bin"})
    assert wiping is not None
    assert wiping["PATH"] == "/bin"
    assert wiping_environment(wiping) is None


def test_process_reexecutes_with_the_same_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[tuple[str, list[str], dict[str, str]]] = []
    monkeypatch.setattr(os, "execve", lambda *how: started.append(how))
    monkeypatch.setenv("PYTHONMALLOC", "")
    memory.enable_memory_wiping()
    ((program, arguments, environment),) = started
    assert (program, arguments) == (sys.executable, sys.orig_argv)
    assert environment["PYTHONMALLOC"] == "malloc"


@pytest.mark.parametrize("wiping", [False, True])
def test_freed_memory_is_unreadable_only_with_wiping(wiping: bool) -> None:
    assert bytes.__basicsize__ == ctypes.sizeof(ctypes.c_ssize_t) * 4 + 1
    environment = {"PATH": os.environ["PATH"]}
    if wiping:
        environment = wiping_environment(environment) or {}
    process = subprocess.run(
        [sys.executable, "-c", _READ_FREED], env=environment, capture_output=True, text=True, check=True
    )
    assert process.stdout == f"{not wiping}\n"


@pytest.mark.parametrize("flags", ["-E -c", "-I -c", "-X utf8 -sEc"])
def test_isolated_interpreter_wipes_and_stays_isolated(flags, tmp_path):
    (tmp_path / "ctypes.py").write_text("raise SystemExit('PYTHONPATH was used')")
    code = f"from swarmnet.worker.system import memory; memory.enable_memory_wiping(){_READ_FREED}"
    argv = [sys.executable, *flags.split(), code + "print(memory.sys.argv[1:])", "-E"]
    assert subprocess.check_output(argv, env={"PYTHONPATH": str(tmp_path)}) == b"False\n['-E']\n"


def test_dropped_key_leaves_no_trace_in_memory() -> None:
    """The search covers the heap and the stack, after the sweep that follows each dropped key."""
    secret = secrets.token_bytes(32)
    pieces = KeyMaterial({("net", 1): secret}, ("w1", "w2")).pieces("net")
    environment = wiping_environment(dict(os.environ))
    argv = [sys.executable, "-c", _HOLD]
    with subprocess.Popen(
        argv, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
    ) as process:
        into, out = process.stdin, process.stdout
        assert into is not None
        assert out is not None

        def found_after(data: bytes) -> set[str]:
            into.write(data)
            assert out.read(1)
            return found(forensics.memory(process.pid), pieces)

        assert found_after(secret) == set()
        assert found_after(b"." + secret) == {
            "secret of epoch 1",
            "ESP key without pair secret from w1 to w2, epoch 1",
        }
        assert found_after(b".") == set()
        into.write(b".")


@pytest.mark.parametrize("first", ["", "from swarmnet.host.runtime.memory import *; disable_core_dumps(); "])
def test_a_crash_leaves_no_core(first: str, tmp_path: Path) -> None:
    unlimited = "resource.setrlimit(resource.RLIMIT_CORE, (-1, -1))"
    crash = f"import os, resource; {unlimited}; os.chdir({str(tmp_path)!r}); {first}os.abort()"
    argv = [sys.executable, "-c", crash]
    _, status = os.waitpid(os.posix_spawn(sys.executable, argv, os.environ), 0)
    assert os.WTERMSIG(status) == signal.SIGABRT
    assert os.WCOREDUMP(status) is not bool(first)


async def test_sweeps_are_coalesced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "SWEEP_AFTER_S", 0.01)
    swept: asyncio.Queue[int] = asyncio.Queue()
    sweeper = memory.Sweeper(lambda: swept.put_nowait(1))
    for _ in range(3):
        sweeper.schedule()
        async with asyncio.timeout(TIMEOUT_S):
            sweeper.schedule()
            await swept.get()
        assert swept.empty()
