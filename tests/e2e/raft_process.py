"""One manager's Raft node in a separate process that tests can kill, with a line-based protocol.

stdin:  `put WORD PADDING_BYTES`, `dump`
stdout: `started`, `leads`, `follows`, `ok WORD`, `no WORD REASON`, `lines WORD...`
"""

import asyncio
import json
import os
import signal
import sys
from dataclasses import dataclass, field
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path

import grpc.aio
import structlog
from tests.e2e.forked import Forked
from tests.support.waiting import retry, until
from tests.unit.raft_cluster import Manager

from swarmnet.core.errors import SwarmnetError
from swarmnet.core.secret import SecretBytes
from swarmnet.host.node.identity import Identity
from swarmnet.manager.raft.node import Tuning

LINE_BYTES = 16 * 1024 * 1024


@dataclass
class RaftProcess:
    """The test's handle on a Raft process. `acknowledged` lists the words reported as committed."""

    manager: Manager
    started: bool = False
    leads: bool = False
    acknowledged: list[str] = field(default_factory=list)
    refused: list[str] = field(default_factory=list)
    reasons: list[str] = field(default_factory=list)
    dumps: list[list[str]] = field(default_factory=list)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    process: Forked | None = None
    _commands: asyncio.WriteTransport | None = None
    _reader: asyncio.Task[None] | None = None

    async def start(self, **options: object) -> None:
        """Start the process and wait until its Raft node runs.

        Pass `bootstrap=True` to create a cluster, `join=LEADER` to join one, or neither to resume from disk.
        """
        own = self.manager
        config = {
            "node_id": own.node_id,
            "port": own.port,
            "raft_port": own.raft_port,
            "directory": str(own.directory),
            "certificate": own.credentials.certificate_pem.decode(),
            "key": own.credentials.key.reveal().decode(),
            "root": own.credentials.root_pem.decode(),
            "log_entries": own.tuning.log_entries,
            "bootstrap": bool(options.get("bootstrap")),
        }
        if isinstance(other := options.get("join"), RaftProcess):
            config["join"] = [other.manager.node_id, other.manager.member.address]
        self.started = self.leads = False
        (stdin, commands), (answers, stdout) = Pipe(duplex=False), Pipe(duplex=False)
        with stdin, stdout:
            self.process = Forked(main, stdin, stdout)
        loop, lines = asyncio.get_running_loop(), asyncio.StreamReader(LINE_BYTES)
        self._commands, _ = await loop.connect_write_pipe(asyncio.Protocol, commands)
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), answers)
        self._write(json.dumps(config))
        self._reader = asyncio.create_task(self._read(lines))
        await until(lambda: self.started)

    def put(self, word: str, padding_bytes: int = 0) -> None:
        self._write(f"put {word} {padding_bytes}")

    async def dump(self) -> list[str]:
        """Return the words that the state machine has applied."""
        before = len(self.dumps)
        self._write("dump")
        await until(lambda: len(self.dumps) > before)
        return self.dumps[-1]

    async def next_change(self) -> None:
        self.changed.clear()
        await self.changed.wait()

    async def kill(self) -> None:
        """Kill the process with SIGKILL and wait until it exits."""
        assert self.process is not None
        assert self._reader is not None
        self.process.send_signal(signal.SIGKILL)
        await self.process.ended()
        await self._reader
        self.leads = False
        self.changed.set()

    def memory_mib(self) -> float:
        assert self.process is not None
        pages = int(Path(f"/proc/{self.process.pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGESIZE") / 2**20

    def _write(self, line: str) -> None:
        assert self._commands is not None
        if not self._commands.is_closing():  # it closes when the process ends
            self._commands.write(f"{line}\n".encode())

    async def _read(self, lines: asyncio.StreamReader) -> None:
        async for raw in lines:
            if not raw.endswith(b"\n"):
                return  # the process was killed in the middle of a line
            verb, *words = raw.decode().split()
            match verb:
                case "started":
                    self.started = True
                case "leads" | "follows":
                    self.leads = verb == "leads"
                case "ok":
                    self.acknowledged.append(words[0])
                case "no":
                    self.refused.append(words[0])
                    self.reasons.append(words[1])
                case "lines":
                    self.dumps.append(words)
            self.changed.set()


def write_line(*words: str) -> None:
    sys.stdout.write(" ".join(words) + "\n")
    sys.stdout.flush()


async def put(manager: Manager, word: str, padding_bytes: int) -> None:
    try:
        await manager.node.propose(word.encode() + bytes(padding_bytes))
        write_line("ok", word)
    except SwarmnetError as error:
        write_line("no", word, error.reason)


async def run(commands: Connection) -> None:
    loop = asyncio.get_running_loop()
    stdin = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stdin), commands)
    config = json.loads(await stdin.readline())
    key = SecretBytes(config["key"].encode())
    own = Identity(config["certificate"].encode(), key, config["root"].encode())
    manager = Manager(config["node_id"], own, Path(config["directory"]), port=config["port"])
    manager.raft_port = config["raft_port"]
    manager.tuning = Tuning(log_entries=config["log_entries"])
    manager.on_leadership = lambda leads: write_line("leads" if leads else "follows")
    if "join" in config:
        leader = Manager(config["join"][0], own, Path())
        leader.port = int(config["join"][1].rpartition(":")[2])
        await retry(lambda: manager.join(leader), grpc.aio.AioRpcError)
    else:
        await manager.start(bootstrap=config["bootstrap"])
    write_line("started")
    tasks = set()
    while line := (await stdin.readline()).decode().split():
        if line[0] == "dump":
            write_line("lines", *(each.decode() for each in manager.machine.lines))
        else:
            task = asyncio.create_task(put(manager, line[1], int(line[2])))
            tasks.add(task)
            task.add_done_callback(tasks.discard)
    await manager.stop()


def main(stdin: Connection, stdout: Connection) -> None:
    os.dup2(stdout.fileno(), 1)
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    asyncio.run(run(stdin))
