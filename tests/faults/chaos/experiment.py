"""The chaos experiment, run inside a lab whose bare hosts become the managers of one swarm.

    python -m tests.faults.chaos.experiment SECONDS SEED MIN_TIMEOUT      (run.py creates the lab)

Each round injects faults while clients work, heals all faults, expects a write to succeed within 5 s, pauses
the clients, and reads the round's keys from every manager. The histories must be linearizable, the state
machines equal, a watch must have delivered every write or an error, and no manager may have crashed on its
own. All keys are read again at the end. MIN_TIMEOUT raises the time limits of the checks, for slow machines.
"""

import argparse
import asyncio
import json
import random
import sys
import time
from collections.abc import Coroutine, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from tests.faults.chaos.faults import KINDS
from tests.faults.chaos.linearizability import Operation, Read, violation
from tests.faults.chaos.machine import machines_of
from tests.faults.chaos.nemesis import Nemesis, some_storm
from tests.faults.chaos.register import PipelinedRegisters, Refused, Registers, Unknown, Versioned
from tests.faults.chaos.watcher import Watcher
from tests.faults.chaos.workload import CLIENTS, Client, Keys, Notes

from swarmnet.cli.lab import cluster
from swarmnet.lab import Lab

WRITABLE_S: Final = 5.0
_TIMEOUT_S: Final = 60.0
_EQUAL_S: Final = 10.0
_PROBE_S: Final = 1.0
_LOG_ENTRIES: Final = 50
_MIN_ROUNDS: Final = 2
_CALM_S: Final = 1.0
_PROBE: Final = "probe"


class InvariantViolated(Exception):
    """An invariant was violated."""


@dataclass
class Summary:
    seed: int
    managers: int
    seconds: float = 0.0
    rounds: int = 0
    faults: int = 0
    kinds: dict[str, int] = field(default_factory=dict)
    operations: dict[str, int] = field(default_factory=dict)
    retried: int = 0
    keys: int = 0
    restarts: int = 0
    watched: int = 0
    watch_restarts: int = 0
    """The watches that ended with MISSED_CHANGES, as after a restart of all managers."""
    snapshots_received: int = 0
    writable_max_s: float = 0.0
    writable_last_s: float = 0.0
    violations: list[str] = field(default_factory=list)


class Experiment:
    def __init__(self, lab: Lab, seed: int, min_timeout_s: float) -> None:
        self._lab = lab
        self._writable_s, self._equal_s = max(WRITABLE_S, min_timeout_s), max(_EQUAL_S, min_timeout_s)
        self._choose = random.Random(seed)
        self._machines = machines_of(lab, _LOG_ENTRIES)
        self._managers = [Registers(each.socket) for each in self._machines]
        self._nemesis = Nemesis(self._choose, self._machines, KINDS)
        self._notes = Notes()
        self._keys = Keys(self._notes)
        pipelined = [PipelinedRegisters([each.socket for each in self._machines])]
        self._clients = [
            self._client(f"{seed}c{number}", pipelined if number % 2 else self._managers)
            for number in range(1, CLIENTS + 1)
        ]
        self._watcher = Watcher([each.socket for each in self._machines])
        self._running = asyncio.Event()
        self._work: list[asyncio.Task[None]] = []
        self._checked = 0
        self.summary = Summary(seed, len(self._machines))

    def _client(self, name: str, managers: Sequence[Registers]) -> Client:
        """Create a workload client that sends its requests to `managers`."""
        return Client(name, managers, self._keys, self._notes, random.Random(self._choose.random()))

    async def run(self, seconds: float) -> None:
        """Run rounds for `seconds`. Raise InvariantViolated at the first violation."""
        started = time.monotonic()
        await self._create_swarm()
        watching = asyncio.create_task(self._watcher.run())
        await self._catch_up(watching)
        self._work = [asyncio.create_task(each.work(self._running)) for each in self._clients]
        self._work.append(watching)
        self._work += [asyncio.create_task(each.keep_asking_who_leads()) for each in self._machines]
        try:
            while self.summary.rounds < _MIN_ROUNDS or time.monotonic() - started < seconds:
                await self._round()
                self._count(time.monotonic() - started)
                print(self._progress(), flush=True)
            await self._read_and_check(self._keys.used)  # again, after further snapshots and compactions
        finally:
            self._count(time.monotonic() - started)
            for task in self._work:
                task.cancel()
            await asyncio.gather(*self._work, return_exceptions=True)

    async def _create_swarm(self) -> None:
        await asyncio.gather(*(each.start() for each in self._machines))
        hosts = [each.host for each in self._machines]
        await asyncio.gather(*(cluster.wait_for_daemon(self._lab, each) for each in hosts))
        await cluster.init(self._lab, hosts[0])
        tokens = await cluster.join_tokens(self._lab, hosts[0])
        for host in hosts[1:]:
            await cluster.join_host(self._lab, host, tokens.manager, tokens.manager_address)
        await self._managers[0].create(_PROBE, "-", _PROBE, _TIMEOUT_S)

    async def _round(self) -> None:
        self._running.set()
        await asyncio.sleep(_CALM_S)
        await self._nemesis.rage(some_storm(self._choose))
        await self._nemesis.heal()
        await self._writable_again()
        await asyncio.sleep(_CALM_S)
        await self._pause_clients()
        await self._wait_until_equal()
        await self._read_and_check(self._keys.used[self._checked :])
        await self._catch_up(self._work[CLIENTS])
        if missed := self._watcher.missed(self._notes.versions):
            raise InvariantViolated(f"the watch skipped {missed[:5]} without an error")
        self._checked = len(self._keys.used)
        self._keys.close()
        self.summary.rounds += 1

    async def _catch_up(self, watching: asyncio.Task[None]) -> None:
        """Wait until the watch has delivered a new write."""
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                written = await self._probe(self._managers[0])
                await _wait_or_fail(self._watcher.reaches(written.version), watching)
        except TimeoutError:
            raise InvariantViolated(
                f"the watch has neither a change nor an error for {_TIMEOUT_S} s"
            ) from None

    async def _writable_again(self) -> None:
        healed = time.monotonic()
        tries = [asyncio.create_task(self._probe(each)) for each in self._managers]
        done, _ = await asyncio.wait(tries, timeout=_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
        took_s = time.monotonic() - healed
        for attempt in tries:
            attempt.cancel()
        await asyncio.gather(*tries, return_exceptions=True)
        self.summary.writable_last_s = round(took_s, 3)
        self.summary.writable_max_s = max(self.summary.writable_max_s, self.summary.writable_last_s)
        if not done or took_s > self._writable_s:
            raise InvariantViolated(f"writable only {took_s:.1f} s after the last fault")

    async def _probe(self, manager: Registers) -> Versioned:
        while True:
            try:
                return await manager.write(_PROBE, "-", f"{_PROBE}-{time.monotonic()}", _PROBE_S)
            except Refused, Unknown:
                await asyncio.sleep(0.02)

    async def _pause_clients(self) -> None:
        self._running.clear()
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                for client, work in zip(self._clients, self._work, strict=False):
                    await _wait_or_fail(client.resting.wait(), work)
        except TimeoutError:
            raise InvariantViolated(f"a client's request was not answered within {_TIMEOUT_S} s") from None

    async def _wait_until_equal(self) -> None:
        """Wait until all managers have applied the same state up to the same index."""
        until = time.monotonic() + self._equal_s
        while True:
            states = await asyncio.gather(*(each.state() for each in self._machines))
            if None not in states and len(set(states)) == 1:
                return
            if time.monotonic() > until:
                self._check_deaths()
                details = ", ".join(
                    f"{machine.name}: {state}" for machine, state in zip(self._machines, states, strict=True)
                )
                raise InvariantViolated(f"states differ {self._equal_s} s after all was quiet: {details}")

    def _check(self, keys: Sequence[str]) -> None:
        for key in keys:
            if (verdict := violation(self._notes.histories[key])) is not None:
                raise InvariantViolated(f"{key}: {verdict}")
        if repeated := self._notes.repeated():
            raise InvariantViolated(f"written more than once: {'; '.join(repeated)}")
        self._check_deaths()

    def _check_deaths(self) -> None:
        if died := [death for machine in self._machines for death in machine.deaths]:
            raise InvariantViolated(f"a manager exited unexpectedly: {died}")

    async def _read_and_check(self, keys: Sequence[str]) -> None:
        """Read the keys from every manager, add the reads to their histories, and check those."""
        for manager in self._managers:
            called = time.monotonic()
            registers = await self._all(manager)
            for key in keys:
                value = registers[key].value if key in registers else None
                self._notes.add(key, Operation(Read(value), called, time.monotonic(), "last"))
        await asyncio.to_thread(self._check, keys)

    async def _all(self, manager: Registers) -> Mapping[str, Versioned]:
        until = time.monotonic() + _TIMEOUT_S
        while True:
            try:
                return await manager.all(_PROBE_S)
            except (Refused, Unknown) as error:
                if time.monotonic() > until:
                    raise InvariantViolated(
                        f"a manager does not answer {_TIMEOUT_S} s after all was quiet: {error}"
                    ) from None
            await asyncio.sleep(0.05)

    def _count(self, seconds: float) -> None:
        self.summary.seconds = round(seconds, 1)
        self.summary.kinds = dict(self._nemesis.happened)
        self.summary.faults = self._nemesis.happened.total()
        self.summary.operations = dict(self._notes.outcomes)
        self.summary.retried = self._notes.retried
        self.summary.watched, self.summary.watch_restarts = len(self._watcher.seen), len(self._watcher.gaps)
        self.summary.keys = len(self._keys.used)
        self.summary.snapshots_received = self._snapshots_received()
        self.summary.restarts = sum(each.starts for each in self._machines) - len(self._machines)

    def _snapshots_received(self) -> int:
        logs = [(self._lab.logs / f"{each.name}.log").read_text() for each in self._machines]
        return sum(log.count('event="snapshot received"') for log in logs)

    def _progress(self) -> str:
        now = self.summary
        return (
            f"{now.seconds:6.0f} s  round {now.rounds}: {now.faults} faults, "
            f"{now.operations.get('ok', 0)} operations, {now.operations.get('unknown', 0)} unknown, "
            f"{now.retried} retried, {now.keys} keys linearizable, "
            f"writable after {now.writable_last_s:.2f} s (at most {now.writable_max_s:.2f} s)"
        )

    def histories(self) -> dict[str, list[dict[str, Any]]]:
        """Return all histories as JSON data, for inspection after a failure."""
        return {
            key: [asdict(each) | {"action": str(each.action)} for each in history]
            for key, history in self._notes.histories.items()
        }


async def _wait_or_fail(event: Coroutine[Any, Any, bool], work: asyncio.Task[None]) -> None:
    """Wait for the event. Raise the error of `work` if that task fails first."""
    waiting = asyncio.create_task(event)
    await asyncio.wait([waiting, work], return_when=asyncio.FIRST_COMPLETED)
    if work.done():
        await work


async def _main(arguments: argparse.Namespace) -> int:
    lab = Lab.load()
    experiment = Experiment(lab, arguments.seed, arguments.min_timeout)
    try:
        await experiment.run(arguments.seconds)
    except InvariantViolated as error:
        experiment.summary.violations.append(str(error))
        (lab.logs / "histories.json").write_text(json.dumps(experiment.histories(), indent=1))
        print(f"seed {arguments.seed}, logs {lab.logs}: {error}", file=sys.stderr, flush=True)
    (lab.logs / "summary.json").write_text(json.dumps(asdict(experiment.summary)))
    return 1 if experiment.summary.violations else 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seconds", type=float)
    parser.add_argument("seed", type=int)
    parser.add_argument("min_timeout", type=float)
    sys.exit(asyncio.run(_main(parser.parse_args())))


if __name__ == "__main__":
    main()
