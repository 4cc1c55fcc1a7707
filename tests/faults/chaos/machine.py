"""A manager's machine in the lab, whose process, disk, clock and network link can each fail.

Faults overlap. Each sets marks on the machine, whose state follows from all marks together: a process stays
down while any fault keeps it down, and a link stays cut while any fault cuts it.
"""

import asyncio
import contextlib
import os
import signal
import sys
import time
from dataclasses import dataclass, field, replace
from typing import Final

import grpc.aio
from tests.faults.chaos.commands import environment, run
from tests.faults.chaos.control import Controls
from tests.faults.chaos.network import LinkFault, Network
from tests.support.faults import fill_disk, free_disk, move_to_own_disk

from swarmnet.api.v1 import local_pb2
from swarmnet.api.v1.local_pb2_grpc import LocalStub
from swarmnet.cli.lab.instance import RUN_DIR
from swarmnet.lab import Host, Lab

DISK_BYTES: Final = 96 * 1024 * 1024
_OPTIONS: Final = (("grpc.max_reconnect_backoff_ms", 200), ("grpc.initial_reconnect_backoff_ms", 50))
_ASK_S: Final = 0.2
_RESTART_S: Final = 0.1
_TERMINATED_S: Final = 10.0

Token = object
"""Identifies one injected fault."""


@dataclass(frozen=True, slots=True)
class Death:
    """An exit of the manager that no fault caused."""

    machine: str
    status: int
    at: float


@dataclass
class Machine:
    """One machine. Call `start` once, and `settle` after each change of its marks."""

    lab: Lab
    host: Host
    log_entries: int
    network: Network
    down: set[Token] = field(default_factory=set)
    paused: set[Token] = field(default_factory=set)
    reset_from: dict[Token, frozenset[str]] = field(default_factory=dict)
    """The source addresses whose connections are reset."""
    slow: dict[Token, float] = field(default_factory=dict)
    clocks: dict[Token, float] = field(default_factory=dict)
    full: set[Token] = field(default_factory=set)
    deaths: list[Death] = field(default_factory=list)
    may_die_until: float = 0.0
    starts: int = 0
    leads: bool = False
    """True if the manager last reported itself as the leader."""

    def __post_init__(self) -> None:
        self.controls = Controls(self.lab.folder / f"controls-{self.name}")
        self._state_file = self.lab.folder / f"state-{self.name}"
        self._pid: int | None = None
        self._ended = asyncio.Event()
        self._supervisor: asyncio.Task[None] | None = None
        self._wanted = asyncio.Event()
        self._settling = asyncio.Lock()
        self._firewall = ""

    @property
    def links(self) -> dict[Token, LinkFault]:
        return self.network.wanted[self.name]

    @property
    def name(self) -> str:
        return self.host.name

    @property
    def socket(self) -> str:
        return f"unix:{self.lab.socket(self.host)}"

    @property
    def is_up(self) -> bool:
        return self._pid is not None and not self.paused

    async def start(self) -> None:
        """Mount a private disk, and start the manager under a supervisor that restarts it."""
        await asyncio.to_thread(move_to_own_disk, self.lab, self.host, DISK_BYTES)
        self._wanted.set()
        self._supervisor = asyncio.create_task(self._supervise(await self._launcher()))

    def unmark(self, token: Token) -> None:
        """Remove all marks of one fault."""
        for those in (self.down, self.paused, self.full):
            those.discard(token)
        for these in (self.links, self.reset_from, self.slow, self.clocks):
            these.pop(token, None)

    async def settle(self) -> None:
        """Apply the current marks to the disk, clock, network and process."""
        async with self._settling:
            self.controls.sync_delay_s = max(self.slow.values(), default=0.0)
            self.controls.clock_offset_s = sum(self.clocks.values())
            if self.full:
                fill_disk(self.host)
            else:
                free_disk(self.host)
            await self._settle_network()
            await self._settle_process()

    def terminate(self) -> None:
        """Stop the manager with SIGTERM. The supervisor restarts it."""
        self.may_die_until = time.monotonic() + _TERMINATED_S
        self._signal(signal.SIGTERM)

    async def keep_asking_who_leads(self) -> None:
        async with grpc.aio.insecure_channel(self.socket, _OPTIONS) as channel:
            local = LocalStub(channel)
            while True:
                try:
                    info = await local.GetInfo(local_pb2.GetInfoRequest(), timeout=_ASK_S)
                except grpc.aio.AioRpcError:
                    pass  # down or paused: keep the last value
                else:
                    self.leads = info.node_id == info.manager_id
                await asyncio.sleep(_ASK_S)

    async def state(self) -> tuple[int, str] | None:
        """Return the state machine's index and digest, or None on timeout."""
        self._state_file.unlink(missing_ok=True)
        self._signal(signal.SIGUSR1)
        for _ in range(100):
            await asyncio.sleep(0.01)
            if self._state_file.exists():
                index, digest = self._state_file.read_text().split()
                return int(index), digest
        return None

    # The process

    async def _supervise(self, launcher: asyncio.subprocess.Process) -> None:
        while True:
            await self._wanted.wait()
            self._pid = int(await _read_line(launcher, ask=True))
            self.starts += 1
            if self.down:  # marked down while it was starting
                self._signal(signal.SIGKILL)
            elif self.paused:
                self._signal(signal.SIGSTOP)
            status = int(await _read_line(launcher))
            self._pid = None
            self._ended.set()
            if self._wanted.is_set() and time.monotonic() > self.may_die_until:
                self.deaths.append(Death(self.name, status, time.monotonic()))
            await asyncio.sleep(_RESTART_S)

    async def _launcher(self) -> asyncio.subprocess.Process:
        controls = self.lab.folder / f"controls-{self.name}"
        program = [sys.executable, "-m", "tests.faults.chaos.launcher", str(controls)]
        program += [str(self._state_file), str(self.log_entries)]
        program += [f"--advertise-addr={self.host.address}", f"--run-dir={RUN_DIR}"]
        with (self.lab.logs / f"{self.name}.log").open("ab") as log:
            return await asyncio.create_subprocess_exec(
                *self.lab.entered(self.host, program),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env=environment(),
            )

    async def _settle_process(self) -> None:
        if self.down:
            self._wanted.clear()
            self._ended.clear()
            if self._signal(signal.SIGKILL):
                await self._ended.wait()
        else:
            self._wanted.set()
            self._signal(signal.SIGSTOP if self.paused else signal.SIGCONT)

    def _signal(self, number: signal.Signals) -> bool:
        """Send a signal to the manager. Return False if it is not running."""
        if self._pid is None:
            return False
        with contextlib.suppress(ProcessLookupError):  # it has just exited
            os.kill(self._pid, number)
        return True

    # The network

    async def _settle_network(self) -> None:
        firewall = self._rules()
        if firewall != self._firewall:
            await self._run("iptables-legacy-restore", "-w", text=firewall)
            self._firewall = firewall
        await self.network.settle()

    def _rules(self) -> str:
        reset = sorted(frozenset().union(*self.reset_from.values()))
        lines = [f"-A INPUT -s {address} -p tcp -j REJECT --reject-with tcp-reset" for address in reset]
        return "\n".join(("*filter", ":INPUT ACCEPT", *lines, "COMMIT", ""))

    async def _run(self, *argv: str, text: str = "") -> None:
        await run(*self.lab.entered(self.host, argv), text=text)


async def _read_line(launcher: asyncio.subprocess.Process, *, ask: bool = False) -> bytes:
    """Return the launcher's next output line. With `ask`, first request a new manager."""
    assert launcher.stdin is not None
    assert launcher.stdout is not None
    if ask:
        launcher.stdin.write(b"\n")
    if not (line := await launcher.stdout.readline()):
        raise OSError("a launcher ended: see the manager's log")
    return line


def machines_of(lab: Lab, log_entries: int) -> list[Machine]:
    """Return a machine for each host of the lab."""
    network = Network(lab)
    return [Machine(lab, replace(host, kind="manager"), log_entries, network) for host in lab.hosts]
