"""A host's init process, which holds its namespaces and its descriptor store, and switches it on and off.

It lasts as long as the lab, so `Host.pid` never changes. At a power-off it moves to new namespaces, and takes
along only the disk and the network cards. The cables' other ends stay in place, with the lab's faults.
"""

import os
import shutil
import socket
import subprocess
import uuid
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from swarmnet.cli.lab import cgroups, descriptor_store, init_requests, layouts, mounts, processes, profiles
from swarmnet.cli.lab.descriptor_store import DescriptorStore, readable
from swarmnet.cli.lab.disk_guard import Guard
from swarmnet.cli.lab.host_disk import HostDisk
from swarmnet.cli.lab.instance import HOSTS, RUN_DIR, STATE_DIR, Instance, host_environment
from swarmnet.core.errors import InvalidArgument, SwarmnetError, Unavailable
from swarmnet.host.system import libc
from swarmnet.host.system.boot import BOOT_ID


def start(name: str, lab_file: Path, profile: str | None, guard: Guard) -> int:
    """Fork a host's init process, and return its PID once the host's namespaces exist."""
    ready, status_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.close(ready)
            guard.lifeline.close()
            _main(name, lab_file, profile, guard, status_fd)
        finally:
            os._exit(1)
    os.close(status_fd)
    with os.fdopen(ready, "rb") as pipe:
        if answer := pipe.read().decode():
            raise OSError(f"cannot create host {name}: {answer}")
    return pid


def _main(name: str, lab_file: Path, profile: str | None, guard: Guard, status_fd: int) -> None:
    try:
        libc.die_with_parent()
        os.setsid()
        init = _Init(name, lab_file, profile, guard)
    except OSError as error:
        os.write(status_fd, str(error).encode())
        return
    os.close(status_fd)
    init.serve()


class _Init:
    def __init__(self, name: str, lab_file: Path, profile: str | None, guard: Guard) -> None:
        self._name, self._lab_file, self._profile = name, lab_file, profile
        self._folder = HOSTS / name
        self._disk = HostDisk(self._folder, guard)
        self._handle = Path("/run/netns", name)
        (self._folder / "state").mkdir(parents=True, mode=0o700)
        # Opened first, because a socket keeps its network namespace alive.
        self._store = DescriptorStore(self._folder)
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind(str(self._folder / init_requests.SOCKET))
        self._listener.listen()
        for each in (init_requests.SOCKET, descriptor_store.SOCKET):
            (self._folder / each).chmod(0o600)
        self._enter_new_namespaces()
        libc.mount(self._folder / "state", STATE_DIR, flags=libc.MS_BIND)

    def serve(self) -> NoReturn:
        waiting: dict[int, socket.socket] = {}
        while True:
            ready = readable([self._listener.fileno(), *waiting, *self._store.watched()])
            self._store.update()
            for number in waiting.keys() & ready:
                with waiting.pop(number) as connection, suppress(ConnectionError):
                    connection.send(self._answer(connection))
            if self._listener.fileno() in ready:
                connection, _ = self._listener.accept()
                waiting[connection.fileno()] = connection

    def _answer(self, connection: socket.socket) -> bytes:
        try:
            match connection.recv(init_requests.MESSAGE_BYTES):
                case b"power-on":
                    self._power_on(Instance.load(self._lab_file))
                case b"power-off":
                    self._power_off(Instance.load(self._lab_file))
                case b"keep-sockets":
                    self._store.keep()
                case b"has-kept-sockets":
                    return init_requests.YES if self._store.is_kept else init_requests.NO
                case b"take-sockets":
                    self._store.hand_over(connection)
                case b"is-disk-frozen":
                    return init_requests.YES if self._disk.state == "frozen" else init_requests.NO
                case request:
                    self._change_disk(request)
        except (OSError, SwarmnetError) as error:
            return str(error).encode()
        return init_requests.YES

    def _change_disk(self, request: bytes) -> None:
        actions = {
            b"can-attach-disk": self._disk.check_attachable,
            b"attach-disk": self._disk.attach,
            b"fill-disk": self._disk.fill,
            b"freeze-disk": self._disk.freeze,
            b"protect-disk": self._disk.protect,
            b"heal-disk": self._disk.heal,
        }
        if request not in actions:
            raise InvalidArgument("unknown request")
        actions[request]()

    def _power_on(self, lab: Instance) -> None:
        settings = layouts.host_settings(lab.layout, lab.hosts, lab.host(self._name))
        _run("configure the network", ["ip", "-batch", "-"], settings)
        if self._profile:
            _run(f"apply the profile {self._profile}", profiles.command(self._profile))
        lab.off_marker(self._name).unlink(missing_ok=True)

    def _power_off(self, lab: Instance) -> None:
        host, cards = lab.host(self._name), layouts.network_cards(lab.layout)
        _run("find the network cards", ["ip", "-batch", "-"], [f"link show dev {each}" for each in cards])
        # The kernel would acknowledge requests for frozen servers. No process reacts to this queue, as it
        # would to a link that goes down, and the cards lose it when they move.
        queues = [f"qdisc replace dev {each} root pfifo limit 0" for each in cards]
        _run("drop the host's packets", ["tc", "-batch", "-"], queues)
        lab.off_marker(self._name).touch()
        processes.freeze_all(lab, host)
        _run("silence the host", ["ip", "-batch", "-"], [f"link set dev {each} down" for each in cards])
        with self._disk.power_cycle(), open("/proc/self/ns/net", "rb") as old:
            processes.kill_all(lab, host)
            self._store.update()
            self._store.clear()
            self._replace_namespaces()
            argv = ["nsenter", f"--net=/proc/{host.pid}/fd/{old.fileno()}", "ip", "-batch", "-"]
            _run("move the network cards", argv, [f"link set dev {each} netns {host.pid}" for each in cards])

    def _replace_namespaces(self) -> None:
        # The disk is whatever is mounted there now, which may be a test's own file system.
        with mounts.cloned(STATE_DIR) as disk:
            libc.setns("/proc/1/ns/mnt", libc.CLONE_NEWNS)
            mounts.detach(self._handle)
            self._handle.unlink()  # also ends the other hosts' copies of the mount
            shutil.rmtree(self._folder / "run")
            cgroups.remove_child(self._name)
            self._enter_new_namespaces()
            mounts.attach(disk, STATE_DIR)
        (self._folder / "boot_id").write_text(f"{uuid.uuid4()}\n")
        libc.mount(self._folder / "boot_id", BOOT_ID, flags=libc.MS_BIND)

    def _enter_new_namespaces(self) -> None:
        libc.unshare(libc.CLONE_NEWNET | libc.CLONE_NEWUTS)
        self._handle.touch()
        libc.mount("/proc/self/ns/net", self._handle, flags=libc.MS_BIND)
        libc.unshare(libc.CLONE_NEWNS)
        libc.mount("none", "/", flags=libc.MS_REC | libc.MS_PRIVATE)
        socket.sethostname(self._name)
        cgroups.mount_sys(self._name)
        # The lab's later mounts do not reach this host, and `ip` reports each bare mount point as an error.
        libc.mount("netns", "/run/netns", "tmpfs", options="mode=755")
        for each in (RUN_DIR, STATE_DIR):
            each.mkdir(parents=True, exist_ok=True)
        (self._folder / "run").mkdir(mode=0o700)
        libc.mount(self._folder / "run", RUN_DIR, flags=libc.MS_BIND)


def _run(purpose: str, argv: Sequence[str], lines: Sequence[str] = ()) -> None:
    done = subprocess.run(
        argv, input="\n".join(lines), env=host_environment(), capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise Unavailable(f"cannot {purpose}: {done.stderr.strip()}")
