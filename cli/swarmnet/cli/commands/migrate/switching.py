"""The API calls and the output of `migrate switch`.

Each phase reads a swarm, asks `Move` for the next spec, and repeats, so a new run continues a killed one.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.migrate.docker_swarm import DockerSwarm
from swarmnet.cli.commands.migrate.our_swarm import OurSwarm
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.output.printing import echo
from swarmnet.core.docker.migration.homes import is_finished
from swarmnet.core.docker.migration.plan import cut_off, is_outdated
from swarmnet.core.docker.migration.record import Record, is_stopped, starting_spec
from swarmnet.core.docker.migration.swarms import DOCKER, Swarm, listed
from swarmnet.core.docker.migration.switch import Move, describe
from swarmnet.core.errors import Conflict, DeadlineExceeded, FailedPrecondition, SwarmnetError
from swarmnet.core.orchestrator.modes import REPLICATED, is_job

_POLL_S: Final = 0.1
_REPORT_S: Final = 10.0
_WAIT_S: Final = 300.0
"""The limit for each phase. The tasks' own stop grace period is added to the first."""
_INTERRUPTED: Final = (
    "The switch is unfinished. To finish it, repeat the command. To undo it, run it {} --back."
)


class Switch:
    """One run of `migrate switch`."""

    def __init__(self, docker: DockerSwarm, manager: Manager, *, back: bool) -> None:
        self._docker, self._manager, self._back = docker, manager, back
        sides: tuple[DockerSwarm | OurSwarm, ...] = (docker, OurSwarm(manager))
        self._from, self._to = reversed(sides) if back else sides
        self._source, self._target = self._from.read(), self._to.read()
        self._names: list[str] = []
        self._chosen: dict[str, str] = {}
        self._warned: set[str] = set()

    def run(self, stacks: Sequence[str], services: Sequence[str]) -> None:
        (self._target if self._back else self._source).check_known(stacks, services)
        self._select(self._source.select(stacks, services))
        if not self._names:
            echo(f"Nothing to switch to {self._target.name}")
            return
        self._check()
        self._choose_copies()
        advice = _INTERRUPTED.format("without" if self._back else "with")
        grace_s = max(each.leaving.stop_grace_period.seconds for each in self._moves())
        try:
            echo(f"Stopping in {self._source.name}: {listed(self._names)}")
            self._repeat(self._stop, _WAIT_S + grace_s)
            self._choose_copies()
            echo(f"Starting in {self._target.name}")
            self._repeat(self._start, _WAIT_S)
            self._repeat(self._finish, _WAIT_S)
        except SwarmnetError as error:
            error.hint = f"{error.hint} {advice}".strip()
            raise
        except KeyboardInterrupt:
            echo(f"\n{advice}", err=True, nl=False)  # click ends the line
            raise
        for move in self._moves():
            hosts = listed({host for _, host in move.homes})
            verb = (
                "has no replicas" if move.wanted.mode in REPLICATED and not move.wanted.replicas else "runs"
            )
            echo(f"{move.name} {verb} in {self._target.name}" + f", with its data on {hosts}" * bool(hosts))

    def _moves(self) -> list[Move]:
        return [Move(name, self._source, self._target) for name in self._names]

    def _select(self, names: set[str]) -> None:
        """Find the services to move. Raise FailedPrecondition if one has no counterpart."""
        missing = []
        for name in sorted(names):
            spec = self._source.services[name].spec
            if is_finished(self._source, name) and (is_job(spec) or not is_stopped(spec)):
                echo(f"{name} runs to completion, and is not started again")
            elif name in self._target.services:
                self._names.append(name)
            elif not (self._back and is_stopped(spec)):
                missing.append(name)
        if missing:
            remedy = (
                "Remove them from swarmnet" if self._back else "Run `swarmnet migrate import --apply` first"
            )
            raise FailedPrecondition(
                f"cannot switch, because {self._target.name} lacks these services: {listed(missing)}",
                hint=f"{remedy}, or name only the others with --service.",
            )

    def _check(self) -> None:
        """Raise FailedPrecondition with every reason not to begin."""
        volumes = self._manager.ListVolumes(control.ListVolumesRequest()).volumes
        obstacles = [
            f"  {move.name}: {each}."
            for move in self._moves()
            for each in (*move.obstacles(volumes, self._names), *self._import_obstacles(move))
        ]
        if obstacles and (halfway := [each.name for each in self._moves() if each.is_halfway()]):
            obstacles.append(
                f"An unfinished switch has left {listed(halfway)} stopped in both swarms. To start those "
                "without an obstacle, name them with --service. Or switch the other way."
            )
        if obstacles:
            raise FailedPrecondition(
                f"cannot switch to {self._target.name}, and nothing was changed",
                hint="\n".join(dict.fromkeys(obstacles)),
            )
        if not self._back:
            documents = self._docker.documents
            for name in self._names:
                if others := cut_off(documents[name], documents.values(), self._names):
                    self._warn(
                        f"{name} cannot reach or be reached by name from {listed(others)}, in {DOCKER}"
                    )

    def _import_obstacles(self, move: Move) -> Iterator[str]:
        if self._back or not is_stopped(move.arriving):
            return
        if is_outdated(move, self._docker.documents[move.name]):
            yield f"it has changed in {DOCKER} since it was imported. Import it again"
            return
        started = starting_spec(move.wanted, Record(), move.wanted.replicas, ())
        change = control.PlannedChange(
            update_service=control.UpdateServiceRequest(ref=move.name, spec=started)
        )
        try:
            self._manager.CheckChanges(control.CheckChangesRequest(changes=[change]))
        except SwarmnetError as error:
            yield f"{error.message}. {error.hint}".rstrip(". ")

    def _choose_copies(self) -> None:
        for move in self._moves():
            for slot, node, volume in move.choices():
                if self._chosen.get(slot) != node.meta.id:
                    self._manager.ChooseVolume(
                        control.ChooseVolumeRequest(ref=volume, node=node.meta.id, slot=slot)
                    )
                    self._chosen[slot] = node.meta.id

    def _repeat(self, phase: Callable[[], list[str]], limit_s: float) -> None:
        """Run a phase until it waits for nothing."""
        began = reported = time.monotonic()
        while waits := phase():
            now = time.monotonic()
            if now - began > limit_s:
                raise DeadlineExceeded(f"gave up after {limit_s:.0f} s: {'; '.join(waits)}")
            if now - reported > _REPORT_S:
                echo(f"Waiting: {'; '.join(waits)}")
                reported = now
            time.sleep(_POLL_S)

    def _stop(self) -> list[str]:
        self._source, waits = self._from.read(self._names), []
        for move in self._moves():
            waits += self._update(self._from, self._source, move.stopped())
            waits += [describe(each, move) for each in move.to_stop()]
        return waits

    def _start(self) -> list[str]:
        self._target, waits = self._to.read(self._names), []
        for move in self._moves():
            waits += self._update(self._to, self._target, move.starting())
            for slot, node, directory in move.directory_choices():
                with suppress(FailedPrecondition):  # the slot does not wait for this one
                    self._manager.ChooseVolume(
                        control.ChooseVolumeRequest(empty_ref=directory, node=node.meta.id, slot=slot)
                    )
            waits += filter(None, [move.waits_for()])
        return waits

    def _finish(self) -> list[str]:
        """Remove the label, and the constraints that sent tasks to their data. That replaces no task."""
        self._target = self._to.read(self._names)
        return [wait for move in self._moves() for wait in self._update(self._to, self._target, move.wanted)]

    def _update(self, side: DockerSwarm | OurSwarm, swarm: Swarm, spec: types.ServiceSpec) -> list[str]:
        """Give a service a spec unless it has it. The next reading shows whether that worked."""
        service = swarm.services[spec.name]
        if spec == service.spec:
            return []
        with suppress(Conflict):
            for warning in side.update(service, spec):
                if not is_stopped(spec):
                    self._warn(warning)
        return [f"{spec.name} is being updated"]

    def _warn(self, warning: str) -> None:
        if warning not in self._warned:
            self._warned.add(warning)
            echo(f"Warning: {warning}", err=True)
