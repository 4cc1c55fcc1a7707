"""Tests of the AMX workaround for user-mode-linux. They run on any x86 processor."""

import ctypes
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from swarmnet.cli.lab import uml_registers
from swarmnet.core.errors import NotSupportedHere

ATTACH, GET, SET, XSTATE = 16, 0x4204, 0x4205, 0x202
XMM0, IN_USE, SSE = slice(160, 176), 512, 2
WITHOUT_AVX_BYTES = 576
LIBC = ctypes.CDLL(None)


@pytest.fixture(autouse=True)
def processors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "cpuinfo"
    path.write_text("flags\t: fpu avx2 amx_tile amx_int8\n")
    monkeypatch.setattr(uml_registers, "_PROCESSORS", path)
    return path


@pytest.fixture
def traced() -> Iterator[int]:
    with subprocess.Popen(["sleep", "infinity"]) as process:
        try:
            assert LIBC.ptrace(ATTACH, process.pid, None, None) == 0
            os.waitpid(process.pid, 0)
            yield process.pid
        finally:
            process.kill()


def transfer(library: ctypes.CDLL, request: int, pid: int, registers: bytearray) -> int:
    vector = (ctypes.c_size_t * 2)(ctypes.addressof(ctypes.c_char.from_buffer(registers)), len(registers))
    return library.ptrace(request, pid, ctypes.c_void_p(XSTATE), vector)


@pytest.mark.extended
def test_partial_register_set_is_padded(tmp_path: Path, traced: int) -> None:
    with uml_registers.preloaded(tmp_path) as (descriptor,):
        padding = ctypes.CDLL(f"/proc/self/fd/{descriptor}")
    given, found = bytearray(WITHOUT_AVX_BYTES), bytearray(WITHOUT_AVX_BYTES)
    assert transfer(padding, GET, traced, given) == 0
    given[IN_USE] |= SSE
    assert transfer(LIBC, SET, traced, given) == -1
    for value in (b"the first value.", b"the second value"):
        given[XMM0] = value
        assert transfer(padding, SET, traced, given) == 0
        assert transfer(LIBC, GET, traced, found) == 0
        assert found[XMM0] == value


def test_other_processors_need_no_compiler(
    tmp_path: Path, processors: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    processors.write_text("flags\t: fpu avx2 avx512f\n")
    monkeypatch.setenv("PATH", str(tmp_path))
    with uml_registers.preloaded(tmp_path) as libraries:
        assert libraries == ()


@pytest.mark.parametrize(
    ("gcc", "cause"), [("", "gcc is not installed"), ("echo no dlfcn.h >&2; exit 1", "no dlfcn.h")]
)
def test_compile_failure_reports_its_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, gcc: str, cause: str
) -> None:
    if gcc:
        (tmp_path / "gcc").write_text(f"#!/bin/sh\n{gcc}\n")
        (tmp_path / "gcc").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(NotSupportedHere, match=cause) as refusal, uml_registers.preloaded(tmp_path):
        pass
    assert refusal.value.hint == "apt-get install gcc libc6-dev"
