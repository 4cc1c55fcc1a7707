"""Tests of a task's capabilities, seccomp filter and keyring isolation."""

import asyncio
import ctypes
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, _written, bench, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.orchestrator.privileges import OPTIONAL_CAPABILITIES, capabilities_of
from swarmnet.host.system import seccomp
from swarmnet.worker.orchestrator.process import launch_fields
from swarmnet.worker.orchestrator.sandbox import syscalls

pytestmark = pytest.mark.extended

__all__ = ["bench", "namespace"]

_ADD_KEY, _KEYCTL = {"x86_64": (248, 250), "aarch64": (217, 219)}[os.uname().machine]
_PR_CAPBSET_DROP = 24
_USER_KEYRING, _INVALIDATE, _READ = -4, 21, 11
_READ_KEY = f"""
import ctypes
libc = ctypes.CDLL(None, use_errno=True)
found = ctypes.create_string_buffer(99)
print(libc.syscall({_KEYCTL}, {_READ}, KEY, found, 99), ctypes.get_errno(), found.value)
"""


@pytest.fixture
def key() -> Iterator[int]:
    """Add a key to the current user's keyring for the duration of the test."""
    libc = ctypes.CDLL(None, use_errno=True)
    number = libc.syscall(_ADD_KEY, b"user", b"swarmnet-test", b"passphrase", 10, _USER_KEYRING)
    assert number > 0, os.strerror(ctypes.get_errno())
    yield number
    assert libc.syscall(_KEYCTL, _INVALIDATE, number) == 0


async def test_task_and_exec_cannot_read_host_keys(bench: Bench, key: int) -> None:
    command = (
        "python3",
        "-c",
        f"{_READ_KEY.replace('KEY', str(key))}\nimport time; print(flush=True); time.sleep(1e6)",
    )
    bench.start(*command)
    await bench.reached(types.TASK_STATE_RUNNING)
    refused = "-1 1 b''\n"
    await _written(bench, f"{refused}\n")
    result = await bench.backend.execute(TASK, ["python3", "-c", _READ_KEY.replace("KEY", str(key))])
    assert result.out.decode() == refused


@pytest.mark.parametrize(
    ("added", "is_forbidden", "user"),
    [([], False, "65534"), (["SETUID"], False, "0"), (["SETUID"], True, "65534")],
)
async def test_setuid_programs_work_only_if_service_adds_setuid(
    bench: Bench, tmp_path_factory: pytest.TempPathFactory, added: list[str], is_forbidden: bool, user: str
) -> None:
    program = tmp_path_factory.mktemp("programs") / "id"
    shutil.copy(str(shutil.which("id")), program)
    program.chmod(0o4755)
    mounts = [types.Mount(type=types.MOUNT_TYPE_BIND, source=str(program), target="/run/own-id")]
    bench.start(
        "/run/own-id", "-u", user="65534", cap_add=added, no_new_privileges=is_forbidden, mounts=mounts
    )
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == f"{user}\n"


async def test_any_user_can_bind_low_ports_and_ping(bench: Bench) -> None:
    script = "from socket import *; create_server(('', 80)); socket(AF_INET, SOCK_DGRAM, IPPROTO_ICMP)"
    script += "; print('bound')"
    bench.start("python3", "-c", script, user="65534")
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "bound\n"


_ORDINARY = """
import asyncio, subprocess, threading, time
threading.Thread(target=print, args=('thread',)).start()
time.sleep(0.01)
subprocess.run(['echo', 'child'])
asyncio.run(asyncio.to_thread(print, 'loop'))
"""
_NAMESPACE = "unshare -U true 2>&1 | grep -o 'Operation not permitted'"


async def test_seccomp_filter_allows_ordinary_programs(bench: Bench) -> None:
    bench.start("python3", "-uc", _ORDINARY)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log().split() == ["thread", "child", "loop"]


@pytest.mark.parametrize("user", ["", "root"])
async def test_task_cannot_create_namespaces(bench: Bench, user: str) -> None:
    bench.start("sh", "-c", _NAMESPACE, user=user)
    await bench.reached(types.TASK_STATE_COMPLETE)


_FAMILIES = """
import errno, socket
def passes(create, family):
    try:
        create(family, 0x100)  # invalid flags, so that the kernel creates nothing and loads no module
    except OSError as error:
        return {errno.EINVAL: True, errno.EAFNOSUPPORT: False}[error.errno]
for create in (socket.socket, socket.socketpair):
    print(*(each for each in range(64) if passes(create, each)))
"""


async def test_task_health_check_and_exec_get_only_the_listed_socket_families(bench: Bench) -> None:
    probe = shlex.join(["python3", "-c", _FAMILIES])
    check = types.HealthCheck(
        test=["CMD-SHELL", f"test -e /tmp/task && (test -e /tmp/check || {probe} > /tmp/check)"],
        interval={"nanos": 100_000_000},
        retries=10_000,
    )
    command = f"{probe} > /tmp/new; mv /tmp/new /tmp/task; sleep 1d"
    bench.start("sh", "-c", command, user="root", cap_add=["SETUID", "SYS_NICE"], health=check)
    await bench.reached(types.TASK_STATE_RUNNING)
    result = await bench.backend.execute(TASK, ["sh", "-c", f"cat /tmp/task /tmp/check; {probe}"])
    assert result.out.decode().splitlines() == ["1 2 10 16 17"] * 6


_I386_PROGRAM = """
static int call(int number, int b, int c) {
    __asm__ volatile("int $0x80" : "+a"(number) : "b"(b), "c"(c), "d"(0) : "memory");
    return number;
}
void _start(void) {
    enum { EXIT = 1, SOCKETCALL = 102, SOCKET = 359, INET = 2, ALG = 38, EAFNOSUPPORT = 97 };
    int tcp[] = {INET, 1, 0};
    int works = call(SOCKETCALL, 1, (int)tcp) >= 0 && call(SOCKET, INET, 1) >= 0;
    call(EXIT, !works ? 1 : call(SOCKET, ALG, 0x100) == -EAFNOSUPPORT ? 0 : 2, 0);
}
"""


async def test_32_bit_program_creates_sockets(bench: Bench, tmp_path_factory: pytest.TempPathFactory) -> None:
    program = tmp_path_factory.mktemp("programs") / "i386"
    build = ["gcc", "-m32", "-static", "-nostdlib", "-fno-stack-protector", "-xc", "-", "-o", program]
    await asyncio.to_thread(subprocess.run, build, input=_I386_PROGRAM, text=True, check=True)
    mounts = [types.Mount(type=types.MOUNT_TYPE_BIND, source=str(program), target="/run/i386")]
    bench.start("sh", "-c", "/run/i386; echo $?", user="root", mounts=mounts)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log() == "0\n"


async def test_spec_without_a_filter_runs_nothing(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    original = launch_fields._privileges

    def earlier(spec: types.ServiceSpec) -> Iterator[tuple[str, str]]:
        return (each for each in original(spec) if each[0] != "calls")

    monkeypatch.setattr(launch_fields, "_privileges", earlier)
    bench.start("sh", "-c", _NAMESPACE)
    await bench.reached(types.TASK_STATE_REJECTED)


async def test_missing_libseccomp_rejects_task_and_names_package(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(seccomp, "_LIBRARY", "libseccomp.so.none")
    seccomp._load.cache_clear()
    syscalls.filter_for.cache_clear()
    bench.start("true")
    message = (await bench.reached(types.TASK_STATE_REJECTED)).message
    assert message.endswith(
        "libseccomp.so.none is missing on this node: install Debian's package libseccomp2"
    )


@pytest.mark.parametrize(
    ("dropped", "added", "kept"),
    [
        ([], [], 0),
        ([], ["IPC_LOCK", "SETUID"], 1 << 14),
        ([], ["DAC_OVERRIDE"], 1 << 1),
        (["DAC_OVERRIDE"], ["CHOWN", "DAC_OVERRIDE"], 1 << 0),
        (["ALL"], ["CHOWN", "DAC_OVERRIDE", "FOWNER", "SETGID", "SETUID", "NET_RAW"], 1 << 13),
    ],
)
async def test_non_root_user_gets_added_capabilities(
    bench: Bench, dropped: list[str], added: list[str], kept: int
) -> None:
    """Child processes inherit them. SETUID has a different meaning; see MAY_GAIN."""
    bench.start("sh", "-c", "grep CapEff /proc/self/status; id -u", cap_drop=dropped, cap_add=added)
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log().split() == ["CapEff:", f"{kept:016x}", "65534"]


def test_capability_missing_from_workers_bounding_set_is_reported() -> None:
    """A worker in a container or a custom unit may have a reduced bounding set."""
    (number,) = capabilities_of(["IPC_LOCK"], ["ALL"])
    with ThreadPoolExecutor(1) as thread:  # each thread has its own set
        thread.submit(ctypes.CDLL(None).prctl, _PR_CAPBSET_DROP, number, 0, 0, 0).result()
        thread.submit(launch_fields._check_bounding_set, ["CHOWN"]).result()
        with pytest.raises(
            FailedPrecondition, match="cannot grant the capability IPC_LOCK: add CAP_IPC_LOCK"
        ):
            thread.submit(launch_fields._check_bounding_set, ["IPC_LOCK"]).result()


async def test_mount_over_proc_cannot_prevent_dropping_capabilities(
    bench: Bench, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """An image can link a volume's target to /proc, and so fake cap_last_cap."""
    given = tmp_path_factory.mktemp("given")
    (given / "cap_last_cap").write_text("-1")
    mount = types.Mount(type=types.MOUNT_TYPE_BIND, source=str(given), target="/proc/sys/kernel")
    bench.start("grep", "CapBnd", "/proc/self/status", mounts=[mount], cap_drop=["ALL"])
    await bench.reached(types.TASK_STATE_COMPLETE)
    assert bench.log().split() == ["CapBnd:", "0" * 16]


def test_capability_allows_only_its_own_system_calls() -> None:
    def allowed(*added: str) -> set[str]:
        rules = syscalls._rules(capabilities_of(added, ["SYS_CHROOT"]))
        return {each.call for each in rules if not each.error}

    usual = allowed()
    assert allowed("SYS_CHROOT") - usual == {"chroot"}
    assert allowed("SYS_PACCT") - usual == {"acct"}
    assert "mbind" in allowed("SYS_NICE") - usual
    assert allowed(*OPTIONAL_CAPABILITIES - {"SYS_PACCT", "SYS_NICE"}) == usual
    assert not usual & {"mount", "setns", "bpf", "keyctl", "io_uring_setup", "kexec_load"}
