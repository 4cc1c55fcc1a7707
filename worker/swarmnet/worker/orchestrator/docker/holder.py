"""The image of the holder, an idle container that sits in a network namespace prepared by the worker.

A Docker engine can join a container to another container's namespace, but not to an arbitrary one. Each task
therefore first gets a holder, whose only program enters the namespace mounted at /netns and sleeps forever.
The task's container joins the holder, so its network is connected and protected from its first instruction.

The program is written in machine code here, because the image must be available without a registry and Python
cannot run in an empty root.
"""

import hashlib
import io
import json
import platform
import struct
import tarfile
from collections.abc import Mapping
from typing import Final

from swarmnet.core.errors import FailedPrecondition

IMAGE: Final = "swarmnet-holder:1"
PROGRAM: Final = "/hold"
NAMESPACE: Final = "/netns"
"""The path at which the holder opens the namespace. The string is appended to the machine code."""

_X86_64: Final = bytes.fromhex(
    "b802000000"  # mov  eax, 2           open(
    "488d3d2b000000"  # lea  rdi, [rip+43]      "/netns",
    "31f6"  # xor  esi, esi           O_RDONLY)
    "0f05"  # syscall
    "89c7"  # mov  edi, eax         setns(that,
    "be00000040"  # mov  esi, 1 << 30       CLONE_NEWNET)
    "b834010000"  # mov  eax, 308
    "0f05"  # syscall
    "85c0"  # test eax, eax
    "7509"  # jnz  fail
    "b822000000"  # mov  eax, 34          wait: pause()
    "0f05"  # syscall
    "ebf7"  # jmp  wait
    "bf01000000"  # mov  edi, 1           fail: exit(1)
    "b83c000000"  # mov  eax, 60
    "0f05"  # syscall
)
_AARCH64: Final = struct.pack(
    "<19I",
    0x92800C60,  # mov  x0, -100         openat(AT_FDCWD,
    0x10000241,  # adr  x1, +72            "/netns",
    0xD2800002,  # mov  x2, 0              O_RDONLY)
    0xD2800708,  # mov  x8, 56
    0xD4000001,  # svc  0
    0xD2A80001,  # mov  x1, 1 << 30      setns(that, CLONE_NEWNET)
    0xD2802188,  # mov  x8, 268
    0xD4000001,  # svc  0
    0xB5000100,  # cbnz x0, fail
    0xD2800000,  # mov  x0, 0            wait: ppoll(0, 0, 0, 0)
    0xD2800001,  # mov  x1, 0
    0xD2800002,  # mov  x2, 0
    0xD2800003,  # mov  x3, 0
    0xD2800928,  # mov  x8, 73
    0xD4000001,  # svc  0
    0x17FFFFFA,  # b    wait
    0xD2800020,  # mov  x0, 1            fail: exit(1)
    0xD2800BA8,  # mov  x8, 93
    0xD4000001,  # svc  0
)
_MACHINES: Final = {"x86_64": (62, _X86_64), "aarch64": (183, _AARCH64)}
"""The ELF machine number (EM_* in elf.h) and the code for each architecture."""
_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}
_BASE: Final = 0x400000
_HEADERS_BYTES: Final = 64 + 56


def program(machine: str) -> bytes:
    """Return the ELF executable of the idle container that holds a task's network namespace.

    Raise FailedPrecondition for an unsupported architecture.
    """
    if machine not in _MACHINES:
        raise FailedPrecondition(
            f"cannot connect containers to swarm networks on the {machine} architecture",
            hint=f"Container tasks need {' or '.join(_MACHINES)}. Use `swarmnet image load` on this node.",
        )
    number, code = _MACHINES[machine]
    body = code + NAMESPACE.encode() + b"\0"
    size = _HEADERS_BYTES + len(body)
    identity = b"\x7fELF\x02\x01\x01".ljust(16, b"\0")
    header = struct.pack("<HHIQQQIHHHHHH", 2, number, 1, _BASE + _HEADERS_BYTES, 64, 0, 0, 64, 56, 1, 0, 0, 0)
    segment = struct.pack("<IIQQQQQQ", 1, 5, 0, _BASE, _BASE, size, size, 0x10000)
    return identity + header + segment + body


def archive() -> bytes:
    """Return the image of the idle container that holds a task's namespace, as a `docker save` archive."""
    machine = platform.machine()
    layer = _tar({PROGRAM.lstrip("/"): program(machine)})
    config = {
        "architecture": _ARCHITECTURES[machine],
        "os": "linux",
        "config": {"Entrypoint": [PROGRAM]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": ["layer.tar"]}]
    return _tar(
        {
            "layer.tar": layer,
            "config.json": json.dumps(config).encode(),
            "manifest.json": json.dumps(manifest).encode(),
        }
    )


def _tar(files: Mapping[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.mode, entry.size = 0o755, len(content)
            tar.addfile(entry, io.BytesIO(content))
    return packed.getvalue()
