"""Runs a command under the distribution's stock kernel in qemu, with the same file system and terminal.

The host's root is shared twice. The guest caches the share that it runs programs from, because an emulated
file access is slow, and sees the host's changes in the other. Nothing here needs privileges.
"""

import contextlib
import os
import select
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from pathlib import Path
from threading import Thread
from typing import Final, Literal

import swarmnet
from swarmnet.cli.doctor import programs
from swarmnet.cli.lab import guest, guest_init, initramfs, port_forwarding, scratch, stock_kernel
from swarmnet.core.errors import Internal
from swarmnet.host.system import distribution


@dataclass(frozen=True)
class _Board:
    machine: str
    cpu: str
    """The simplest emulated processor that has AES instructions."""
    console: str


_BOARDS: Final = {
    "x86_64": _Board("q35,sata=off,smbus=off", "Westmere", "ttyS0"),
    "aarch64": _Board("virt,gic-version=max", "cortex-a57", "ttyAMA0"),
}
KVM: Final = ("-accel", "kvm", "-cpu", "host")
EMULATION_OPTIONS: Final = "norandmaps mitigations=off init_on_alloc=0 tsc=reliable"
"""Kernel options without KVM. Random addresses would make qemu translate each process's code again."""
_KERNEL_OPTIONS: Final = (
    "quiet panic=-1 selinux=0 apparmor=0 cryptomgr.notests nowatchdog no_timer_check i8042.nokbd i8042.noaux"
)
_LIBEXEC: Final = "/usr/libexec"
_KVM_BOOT_S: Final = 15
_MAX_CPUS: Final = 8
_POLL_S: Final = 0.1
_DRIVERS: Final = {"9p": ("9pnet_virtio", "9p"), "virtiofs": ("virtiofs",)}
_DEVICES: Final = ("virtio_pci", "virtio_console", "virtio_rng")
_NETWORK: Final = ("xfrm_user", "esp4", "esp6", "vxlan", "bridge", "veth", "nf_tables", "overlay")
_CACHING: Final = {"root": {"9p": "mmap", "virtiofs": "auto"}, "code": {"9p": "loose", "virtiofs": "always"}}


def _file_system() -> Literal["9p", "virtiofs"]:
    """Return 9p, which needs no server, except in RHEL's family, whose kernel and qemu lack it."""
    return "virtiofs" if distribution.current().manager == "dnf" else "9p"


def _which(*names: str) -> str:
    path = ":".join([*os.get_exec_path(), _LIBEXEC])
    return next((found for name in names if (found := shutil.which(name, path=path))), "")


def _program() -> str:
    return _which(f"qemu-system-{distribution.current().machine}", "qemu-kvm")


def is_supported() -> bool:
    return distribution.current().machine in _BOARDS


def missing() -> list[str]:
    """Return the programs that must still be installed."""
    lacking = ["qemu"] * (not _program()) + programs.missing(["busybox", "modprobe", "nft", "tar"])
    if _file_system() == "virtiofs" and not _which("virtiofsd"):
        lacking += ["virtiofsd", "dnf-plugins-core"]  # the second has `dnf download`
    return lacking


def find_kernel() -> stock_kernel.StockKernel:
    """Return a kernel that can run a lab, and download it if necessary."""
    return stock_kernel.find([*_DEVICES, *_DRIVERS[_file_system()], *_NETWORK])


def _machine(image: Path, memory_bytes: int, options: str) -> list[str]:
    board = _BOARDS[distribution.current().machine]
    return [
        _program(), "-M", board.machine, "-m", f"{memory_bytes >> 20}M", "-nodefaults", "-no-reboot",
        "-display", "none", "-serial", "stdio", "-kernel", str(image),
        "-append", f"console={board.console} {_KERNEL_OPTIONS} {options}",
    ]  # fmt: skip


def kvm_works(image: Path, device: Path = Path("/dev/kvm")) -> bool:
    """Report whether the kernel boots with KVM. Some nested hosts hang, which is remembered until reboot."""
    if not os.access(device, os.R_OK | os.W_OK):
        return False
    hung, boot = stock_kernel.cache_directory() / "kvm-hangs", Path("/proc/sys/kernel/random/boot_id")
    if hung.exists() and hung.read_text() == boot.read_text():
        return False
    with _started([*_machine(image, guest.MEMORY_BYTES, ""), *KVM], (), subprocess.PIPE) as probe:
        try:
            return b"Unable to mount root" in probe.communicate(timeout=_KVM_BOOT_S)[0]
        except subprocess.TimeoutExpired:
            hung.write_text(boot.read_text())
            return False


def _emulation() -> list[str]:
    """Return qemu's options without KVM.

    While the guest is busy, its clock advances by a nanosecond per instruction. All timeouts in it therefore
    scale with the speed of the emulation and the load of the host. That mode can use only one CPU.
    """
    here = distribution.current()
    cpu = _BOARDS[here.machine].cpu
    if (here.family, here.machine) == ("rhel", "x86_64"):
        cpu = "max,-erms,-la57"  # RHEL 10's programs need AVX2
    return ["-accel", "tcg,tb-size=512", "-cpu", cpu, "-icount", "shift=0"]


def run(argv: Sequence[str], memory_bytes: int = guest.MEMORY_BYTES) -> int:
    """Run `argv` under a new kernel and return its exit status, or 128 + the signal that killed it."""
    kernel = find_kernel()
    if kvm_works(kernel.image):
        cpus = min(len(os.sched_getaffinity(0)), _MAX_CPUS)
        command = [*_machine(kernel.image, memory_bytes, ""), *KVM, "-smp", str(cpus)]
    else:
        options = f"{EMULATION_OPTIONS} tsc_early_khz=1000000"
        command = [*_machine(kernel.image, memory_bytes, options), *_emulation()]
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(scratch.folder("swarmnet-qemu-"))
        console = stack.enter_context((folder / "console").open("a")).fileno()
        guest.write_job(folder, argv, "qemu", kernel.modules.parent, _NETWORK)
        drivers = kernel.module_files([*_DEVICES, *_DRIVERS[_file_system()]])
        (folder / "initrd").write_bytes(initramfs.build(drivers, _boot_script(folder)))
        command += ["-initrd", str(folder / "initrd"), "-device", "virtio-rng-pci"]
        command += ["-device", "virtio-serial-pci"]
        ours, theirs = {}, {}
        for number, name in enumerate(guest_init.CHANNELS, 1):
            ours[name], theirs[name] = (stack.enter_context(each) for each in socket.socketpair())
            command += ["-device", f"virtserialport,chardev={name},nr={number}"]
        if _file_system() == "virtiofs":
            theirs |= {tag: stack.enter_context(_virtiofsd(tag, folder, console)) for tag in _CACHING}
        for name, end in theirs.items():
            command += ["-chardev", f"socket,id={name},fd={end.fileno()}"]
        with _started([*command, *_shares(memory_bytes)], list(theirs.values()), console) as process:
            for end in theirs.values():
                end.close()
            Thread(target=port_forwarding.Machine(ours["ports"]).run, daemon=True).start()
            with guest.keyboard(ours["stdout"]):
                _relay(ours["stdout"], ours["stderr"], folder, process)
        if (status := guest.status(folder)) is None:
            raise Internal(
                f"qemu ended before the command finished: {guest.console(folder)}",
                hint=f"Check that the machine has {memory_bytes >> 30} GiB of free memory.",
            )
        return status


@contextlib.contextmanager
def _started(
    command: Sequence[str], passed: Sequence[socket.socket], output: int
) -> Generator[subprocess.Popen[bytes]]:
    """Run a program until this block or this process ends."""
    with contextlib.ExitStack() as reaper, guest.watchdog() as watch_this_group:
        yield reaper.enter_context(
            subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                pass_fds=[each.fileno() for each in passed],
                start_new_session=True,
                preexec_fn=watch_this_group,  # noqa: PLW1509  only system calls
            )
        )


@contextlib.contextmanager
def _virtiofsd(tag: str, folder: Path, console: int) -> Generator[socket.socket]:
    """Serve the host's root, and yield a connection to the server."""
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as connection:
        listener.bind(str(folder / tag))
        listener.listen()
        connection.connect(str(folder / tag))
        command = [_which("virtiofsd"), f"--fd={listener.fileno()}", "--shared-dir=/", "--sandbox=none"]
        with _started([*command, f"--cache={_CACHING[tag]['virtiofs']}"], [listener], console):
            listener.close()  # so that qemu fails if the server does
            yield connection


def _shares(memory_bytes: int) -> list[str]:
    if _file_system() == "9p":
        options, each = "", "-virtfs local,path=/,mount_tag={0},security_model=none,multidevs=remap"
    else:
        options = f"-object memory-backend-memfd,id=ram,size={memory_bytes},share=on -numa node,memdev=ram"
        each = "-device vhost-user-fs-pci,chardev={0},tag={0}"
    return " ".join([options, *map(each.format, _CACHING)]).split()


def _boot_script(folder: Path) -> str:
    lines = []
    for tag, caching in _CACHING.items():
        options = (
            f"trans=virtio,msize=512000,access=any,cache={caching['9p']}" if _file_system() == "9p" else "rw"
        )
        lines += [f"busybox mkdir -p /{tag}", f"busybox mount -t {_file_system()} -o {options} {tag} /{tag}"]
    code = {
        Path(each).resolve() for each in ("/usr", "/etc", sys.prefix, sys.base_prefix, *swarmnet.__path__)
    }
    for path in sorted(code):
        if path.is_dir() and code.isdisjoint(path.parents):
            lines.append(shlex.join(["busybox", "mount", "-o", "bind", f"/code{path}", f"/root{path}"]))
    lines.append("busybox mount -t devtmpfs dev /root/dev")
    return "\n".join([*lines, f"exec busybox switch_root /root /bin/sh {shlex.quote(str(folder))}/init"])


def _relay(out: socket.socket, err: socket.socket, folder: Path, qemu: subprocess.Popen[bytes]) -> None:
    """Copy the guest's output until qemu exits, or the job has ended and all its output has arrived."""
    targets, received = {out: 1, err: 2}, 0
    while guest.status(folder) is None or received < int((folder / "output-bytes").read_text()):
        ready = select.select(list(targets), (), (), _POLL_S)[0]
        if not ready and qemu.poll() is not None:
            return
        for channel in ready:
            if data := guest_init.read(channel.fileno()):
                received += len(data)
                guest_init.write(targets[channel], data)
            else:
                del targets[channel]
