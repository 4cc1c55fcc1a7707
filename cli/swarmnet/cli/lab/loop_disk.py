"""A small ext4 file system in memory. The kernel frees it with its last mount and open file."""

import errno
import fcntl
import os
import shutil
import struct
import subprocess
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from swarmnet.cli.lab import mounts
from swarmnet.cli.lab.instance import search_path
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.system import distribution, libc

SIZE_BYTES: Final = 256 << 20
BLOCK_BYTES: Final = 4096
_CONTROL: Final = Path("/dev/loop-control")
_LOOP_CTL_GET_FREE: Final = 0x4C82
_LOOP_CONFIGURE: Final = 0x4C0A
_LO_FLAGS_AUTOCLEAR: Final = 4
_LOOP_CONFIG: Final = struct.Struct("=I56xI240x")
"""struct loop_config, with only `fd` and `info.lo_flags`."""


@contextmanager
def mounted(place: Path) -> Generator[None]:
    """Mount a new file system at `place` for the block. Raise FailedPrecondition if this machine cannot."""
    place.mkdir(exist_ok=True)
    with os.fdopen(libc.memfd_create("swarmnet-lab-disk"), "r+b") as image, ExitStack() as stack:
        image.truncate(SIZE_BYTES)
        _format(image.fileno())
        try:
            libc.mount(stack.enter_context(_loop_device(image.fileno())), place, "ext4")
        except OSError as error:
            raise FailedPrecondition(
                f"this kernel does not let the lab mount ext4 on a loop device ({error})",
                hint="Run the lab as root outside containers and user namespaces, or with --kernel uml.",
            ) from None
    try:
        (place / "lost+found").rmdir()
        yield
    finally:
        mounts.detach(place)


def _format(image: int) -> None:
    if not (mkfs := shutil.which("mkfs.ext4", path=search_path())):
        raise FailedPrecondition(
            "mkfs.ext4 is missing", hint=f"Run `{distribution.install_command('e2fsprogs')}`."
        )
    argv = [mkfs, "-qF", "-m0", f"-b{BLOCK_BYTES}", "-Jsize=4", f"/proc/self/fd/{image}"]
    done = subprocess.run(argv, pass_fds=[image], input="", capture_output=True, text=True, check=False)
    if done.returncode:
        raise FailedPrecondition(f"mkfs.ext4 failed: {done.stderr.strip()}")


@contextmanager
def _loop_device(image: int) -> Generator[str]:
    if not _CONTROL.exists() and (modprobe := shutil.which("modprobe", path=search_path())):
        subprocess.run([modprobe, "loop"], capture_output=True, check=False)  # the open reports a failure
    with _CONTROL.open("rb", buffering=0) as control:
        while True:
            path = f"/dev/loop{fcntl.ioctl(control, _LOOP_CTL_GET_FREE)}"
            with open(path, "r+b", buffering=0) as device:
                try:
                    fcntl.ioctl(device, _LOOP_CONFIGURE, _LOOP_CONFIG.pack(image, _LO_FLAGS_AUTOCLEAR))
                except OSError as error:
                    if error.errno != errno.EBUSY:  # another program took the device first
                        raise
                else:
                    yield path
                    return
