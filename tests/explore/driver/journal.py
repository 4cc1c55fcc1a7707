"""The tasks' own record of where and when they ran. No fault of the lab's network reaches its Unix socket."""

import socket
import threading
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from tests.explore.model.slots import Copy, Run, Slot
from tests.explore.model.state import DATA_FOLDER, Service

_RECORDER: Final = Path(__file__).with_name("recorder.py").read_text()
_HARDENING: Final = ("--cap-drop=ALL", "--cap-add=CHOWN", "--cap-add=DAC_OVERRIDE")
_NO_VOLUME: Final = "-"
JOB: Final = "os._exit(len(journal.recv(1)))"
"""The program of a job, which completes or fails when the journal tells it to."""


class Journal:
    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self._folder = folder
        self.mount = (
            f"--mount=type=bind,source={folder},target=/mnt,readonly"  # a writable one forbids extras
        )
        self._listener = socket.create_server(str(folder / "socket"), family=socket.AF_UNIX)
        (folder / "socket").chmod(0o666)  # the tasks are not root
        self._lock = threading.Lock()
        self._runs: list[Run] = []
        self._open: dict[Run, socket.socket] = {}
        self._ends: dict[Run, float] = {}
        self._finished: set[int] = set()
        self._stores: dict[int, str] = {}
        self.removed: set[Copy] = set()
        """The copies that the operator has removed, and that no task has used since."""
        self.given_up: set[Run] = set()
        """The last runs on copies that the operator then removed, or replaced by empty ones."""
        threading.Thread(target=self._serve, daemon=True).start()

    def task_arguments(self, name: str, service: Service, program: str) -> list[str]:
        """Return the end of a `service create` command whose tasks report here, and then run the program."""
        self._stores[service.serial] = service.store
        data = f"{DATA_FOLDER}/writers {'ro' if service.readonly else 'rw'} {service.volume or _NO_VOLUME}"
        return [
            self.mount,
            *(_HARDENING if service.serial % 2 else ()),
            f"--env=SLOT={name} {service.serial} {{{{.Task.Slot}}}}",
            "--env=NODE={{.Node.Hostname}} {{.Node.ID}}",
            f"--env=DATA={data if service.has_data and not service.has_shared_store else ''}",
            f"--env=SLOW_STOP={'1' if service.has_data or service.stateful else ''}",
            *("host", "/usr/bin/python3", "-ISc", _RECORDER + program),
        ]

    def runs(self) -> list[Run]:
        """Return all runs, in the order of their starts."""
        with self._lock:
            return list(self._runs)

    def alive(self) -> list[Run]:
        with self._lock:
            self._close_ended()
            return list(self._open)

    def ends(self) -> dict[Run, float]:
        """Return when each process was first seen to have ended."""
        with self._lock:
            self._close_ended()
            return dict(self._ends)

    def finish(self, job: Service) -> None:
        """Let the job's tasks complete, also those that start later."""
        with self._lock:
            self._finished.add(job.serial)
            self._release_jobs()

    def fail_job(self, run: Run) -> None:
        with self._lock:
            self._open[run].send(b"!")

    def send_file(self, task: str, descriptor: int) -> None:
        with self._lock:
            for sock in (sock for run, sock in self._open.items() if run.task == task):
                socket.send_fds(sock, [b"."], [descriptor])

    def mark_sick(self, task: str) -> None:
        """Make the task fail the check of `--check-often`."""
        (self._folder / f"sick-{task}").touch()

    def mark_lingering(self, task: str) -> None:
        """Make the task serve for most of its grace period."""
        (self._folder / f"linger-{task}").touch()

    def cure(self, task: str) -> None:
        (self._folder / f"sick-{task}").unlink(missing_ok=True)

    def clear(self) -> None:
        with self._lock:
            self._runs, self._ends, self._finished, self.removed = [], {}, set(), set()

    def _serve(self) -> None:
        while True:
            sock, _ = self._listener.accept()
            with sock.makefile() as file:
                line = file.readline()
            if line:
                self._add(sock, *line.split())
            else:
                sock.close()

    def _add(self, sock: socket.socket, task: str, *words: str) -> None:
        name, serial, number, host, node, *data = words
        volume, *writers = data or [_NO_VOLUME]
        slot, volume = Slot(name, int(serial), number), "" if volume == _NO_VOLUME else volume
        with self._lock:
            self._close_ended()
            beside = tuple(each for each in self._open if each.slot == slot)
            others = len({each.slot for each in self._open if each.slot.serial == slot.serial} - {slot})
            sharers = tuple(each for each in self._open if volume and each.copy == (host, volume))
            earlier, now = tuple(each for each in self._runs if each.task == task), time.monotonic()
            run = Run(task, slot, host, node, now, tuple(writers), beside, others, volume, sharers, earlier)
            if store := self._stores.get(slot.serial, ""):
                users = (e for e in self._open if e.store == store and ("shared" in store or e.host == host))
                run = replace(run, store=store, store_sharers=tuple(users))
            self.removed.discard(run.copy)
            self._runs.append(run)
            self._open[run] = sock
            self._release_jobs()

    def _release_jobs(self) -> None:
        for run, sock in self._open.items():
            if run.slot.serial in self._finished:
                sock.shutdown(socket.SHUT_WR)

    def _close_ended(self) -> None:
        for run, sock in list(self._open.items()):
            with suppress(BlockingIOError):
                sock.recv(1, socket.MSG_DONTWAIT)
                self._open.pop(run).close()
                self._ends[run] = time.monotonic()
