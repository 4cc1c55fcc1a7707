"""A host's own disk and its faults, in the host's init process.

Faults reach the disk through a private mount with nothing mounted below it, so no link or mount on the host
can direct them to another file system.
"""

import errno
import fcntl
import os
import stat
import struct
import subprocess
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, Literal

from swarmnet.cli.lab import disk_guard, loop_disk, mounts
from swarmnet.cli.lab.instance import STATE_DIR, host_environment
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.system import libc

_FIFREEZE: Final = 0xC0045877
_FS_IOC_GETFLAGS: Final = 0x80086601
_FS_IOC_SETFLAGS: Final = 0x40086602
_FS_IMMUTABLE_FL: Final = 0x10

State = Literal["absent", "healthy", "full", "frozen", "write-protected"]


class HostDisk:
    def __init__(self, folder: Path, guard: disk_guard.Guard) -> None:
        self.state: State = "absent"
        self._host, self._staging, self._guard = folder.name, folder / "new-disk", guard
        self._root = self._device = -1
        self._undo = ExitStack()

    def check_attachable(self) -> None:
        """Raise the error that this kernel would give `attach`."""
        self._require("absent")
        with loop_disk.mounted(self._staging):
            pass

    def attach(self) -> None:
        """Move the state directory, which no process may be using, to a new disk."""
        self._require("absent")
        with loop_disk.mounted(self._staging):
            argv = ["cp", "-a", f"{STATE_DIR}/.", str(self._staging)]
            done = subprocess.run(argv, env=host_environment(), capture_output=True, text=True, check=False)
            if done.returncode:
                raise FailedPrecondition(
                    done.stderr.partition("\n")[0], hint=f"Start the lab with `--disk {self._host}`."
                )
            with mounts.cloned(self._staging) as private:
                self._root = os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=private)
            self._device = os.fstat(self._root).st_dev
            self._guard.register(self._own(self._root))
            libc.mount(self._staging, STATE_DIR, flags=libc.MS_BIND)
        self.state = "healthy"

    def fill(self) -> None:
        """Give all free space to a file without a name, which nothing on the host can remove."""
        with self._fault("full", "healthy", "full") as undo:
            undo.callback(libc.syncfs, self._root)  # ext4 reuses blocks only after a commit
            filler = os.open(".", os.O_TMPFILE | os.O_WRONLY, 0o600, dir_fd=self._own(self._root))
            undo.callback(os.close, filler)
            for _ in range(2):  # the second round takes what concurrent writes had reserved
                libc.syncfs(self._root)
                _allocate_all(self._own(filler))

    def freeze(self) -> None:
        with self._fault("frozen", "healthy") as undo:
            if not self._guard.is_alive():
                raise FailedPrecondition("the process that would thaw it has ended", hint="Start a new lab.")
            fcntl.ioctl(self._own(self._root), _FIFREEZE)
            undo.callback(disk_guard.thaw, self._root)

    def protect(self) -> None:
        """Cover the state directory with a read-only mount, and make the files immutable for other writers.

        Linux refuses a read-only remount while a file is open for writing, and cannot undo ext4's own.
        """
        with self._fault("write-protected", "healthy") as undo:
            self._require_mounted()
            cover = self._own(undo.enter_context(mounts.cloned(STATE_DIR, recursive=True)))
            mounts.set_read_only(cover, wanted=True)
            mounts.attach(cover, STATE_DIR)
            undo.callback(mounts.detach, STATE_DIR)
            undo.callback(mounts.set_read_only, cover, wanted=False)  # for directories opened meanwhile
            undo.callback(self._set_immutable, self._root, wanted=False)
            self._set_immutable(self._root, wanted=True)

    def heal(self) -> None:
        self._require("healthy", "full", "frozen", "write-protected")
        if self.state == "write-protected":
            self._require_mounted()
        self._undo.close()
        self.state = "healthy"

    @contextmanager
    def power_cycle(self) -> Generator[None]:
        """End a freeze, whose writers cannot die, and carry a write protection into the new namespaces."""
        before = self.state
        if before in ("frozen", "write-protected"):
            self.heal()
        yield
        if before == "write-protected":
            self.protect()

    @contextmanager
    def _fault(self, new: State, *allowed: State) -> Generator[ExitStack]:
        """Yield a stack for the steps that end the fault. They run at `heal`, or now if the block fails."""
        self._require(*allowed)
        with ExitStack() as undo:
            yield undo
            self._undo.push(undo.pop_all())
        self.state = new

    def _require(self, *allowed: State) -> None:
        if self.state in allowed:
            return
        command = f"swarmnet lab disk {self._host}"
        if self.state == "absent":
            raise FailedPrecondition("the host has no disk of its own", hint=f"Run `{command} attach` first.")
        if "absent" in allowed:
            raise FailedPrecondition("it is already attached")
        raise FailedPrecondition(f"it is {self.state}", hint=f"Run `{command} heal` first.")

    def _require_mounted(self) -> None:
        if STATE_DIR.stat().st_dev != self._device:
            raise FailedPrecondition(f"another file system is mounted on {STATE_DIR}", hint="Unmount it.")

    def _own(self, descriptor: int) -> int:
        """Return the descriptor, after verifying that its file is on this disk."""
        space = os.fstatvfs(descriptor)
        is_small = space.f_blocks * space.f_frsize <= loop_disk.SIZE_BYTES
        if os.fstat(descriptor).st_dev != self._device or not is_small:
            raise FailedPrecondition("the file system is not the lab's own", hint="Start a new lab.")
        return descriptor

    def _set_immutable(self, file: int, *, wanted: bool) -> None:
        """Change a whole tree. A directory is immutable while it is listed, so no entry is missed."""
        (flags,) = struct.unpack("I", fcntl.ioctl(self._own(file), _FS_IOC_GETFLAGS, bytes(4)))
        if wanted:
            fcntl.ioctl(file, _FS_IOC_SETFLAGS, struct.pack("I", flags | _FS_IMMUTABLE_FL))
        for name in os.listdir(file) if stat.S_ISDIR(os.fstat(file).st_mode) else ():
            with suppress(FileNotFoundError), ExitStack() as opened:
                if stat.S_IFMT(os.lstat(name, dir_fd=file).st_mode) in (stat.S_IFDIR, stat.S_IFREG):
                    child = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=file)
                    opened.callback(os.close, child)
                    self._set_immutable(child, wanted=wanted)
        if not wanted:
            fcntl.ioctl(file, _FS_IOC_SETFLAGS, struct.pack("I", flags & ~_FS_IMMUTABLE_FL))


def _allocate_all(file: int) -> None:
    step = loop_disk.SIZE_BYTES
    while step >= loop_disk.BLOCK_BYTES:
        try:
            os.posix_fallocate(file, os.fstat(file).st_size, step)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            step //= 16
