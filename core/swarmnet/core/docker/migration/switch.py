"""The decisions of a switch, which moves services from one swarm to the other."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.volumes_pb2 import Volume
from swarmnet.core.docker.migration import homes
from swarmnet.core.docker.migration.record import (
    Record,
    is_stopped,
    own_spec,
    record_of,
    starting_spec,
    stopped_spec,
)
from swarmnet.core.docker.migration.swarms import DOCKER, Swarm, is_ready, listed
from swarmnet.core.docker.stack_files import may_be_stateful
from swarmnet.core.orchestrator.modes import REPLICATED, is_job
from swarmnet.core.orchestrator.storage import writable_mounts
from swarmnet.core.orchestrator.task_display import state_name, task_name
from swarmnet.core.orchestrator.tasks import is_placed, is_running, is_wanted


@dataclass(frozen=True)
class Move:
    """A service that both swarms have, on its way from `source` to `target`."""

    name: str
    source: Swarm
    target: Swarm

    @cached_property
    def leaving(self) -> types.ServiceSpec:
        return self.source.services[self.name].spec

    @cached_property
    def arriving(self) -> types.ServiceSpec:
        return self.target.services[self.name].spec

    @cached_property
    def last_run(self) -> Record:
        """The replicas and homes with which the service last ran, in whichever swarm."""
        records = filter(None, map(record_of, (self.leaving, self.arriving)))
        earlier = max(records, key=lambda each: each.turn, default=Record())
        if is_stopped(self.leaving):
            return earlier
        spec = own_spec(self.leaving)
        found = homes.last_homes(self.source, self.name)
        if spec.mode not in REPLICATED:
            found = found or earlier.homes
        elif len(found) < spec.replicas:  # a slot that never started here still has its data where it was
            found = sorted((dict(homes.renumbered(earlier.homes, spec)) | dict(found)).items())
            found = found[: spec.replicas]
        return Record(earlier.turn + 1, spec.replicas, found)

    @cached_property
    def wanted(self) -> types.ServiceSpec:
        """The spec that the target has in the end."""
        spec = own_spec(self.arriving)
        if record_of(self.arriving):
            spec.replicas = self.last_run.replicas
        return spec

    @cached_property
    def homes(self) -> list[tuple[int, str]]:
        return homes.renumbered(self.last_run.homes, self.wanted)

    def stopped(self) -> types.ServiceSpec:
        """Return the source's stopped spec. Ask until its tasks are gone: one may just have moved."""
        if not is_stopped(self.leaving):
            # The stopped side keeps the origin, because a running service has no record.
            origin = (record_of(self.arriving) or Record()).origin
            return stopped_spec(self.leaving, replace(self.last_run, origin=origin))
        record = record_of(self.leaving)
        assert record is not None
        running = {e.slot: self.source.host(e) for e in self.to_stop() if e.slot and is_running(e)}
        moved = [(slot, running.get(slot, host)) for slot, host in record.homes]
        return (
            self.leaving
            if moved == record.homes
            else stopped_spec(self.leaving, replace(record, homes=moved))
        )

    def to_stop(self) -> list[types.Task]:
        """Return the tasks to wait for. Either swarm would replace a dead node's task that has no data."""
        tasks = homes.active_tasks(self.source, self.name)
        if self.leaving.stateful or self.arriving.stateful or writable_mounts(self.leaving):
            return tasks
        return [each for each in tasks if not self.is_out_of_reach(each)]

    def is_out_of_reach(self, task: types.Task) -> bool:
        node = self.source.nodes_by_id.get(task.node_id)
        return is_placed(task) and node is not None and not is_ready(node)

    def is_halfway(self) -> bool:
        """Report whether an unfinished switch has left the service stopped in both swarms."""
        return is_stopped(self.leaving) and is_stopped(self.arriving)

    def hosts_with_copies(self) -> set[str]:
        """Return the hosts on which swarmnet's workers see a volume of the first slot."""
        return {host for host in self.target.hosts if self._copies(1, host)}

    def choices(self) -> Iterator[tuple[str, types.Node, str]]:
        """Yield each slot that must be sent to its copy, with that node and one of its volumes."""
        if is_stopped(self.arriving):
            for slot, host in self.homes:
                if slot and (copies := self._copies(slot, host)):
                    yield f"{self.name}.{slot}", self.target.hosts[host], copies[0]

    def directory_choices(self) -> Iterator[tuple[str, types.Node, str]]:
        """Yield each slot that may wait for files that Docker has moved it away from, with its directories.

        The data to go on with is what Docker last used, even if that is an empty directory.
        """
        if self.target.name == DOCKER or (record := record_of(self.arriving)) is None:
            return
        waiting = {each.slot for each in self._target_tasks() if each.slot and not is_placed(each)}
        for slot, host in self.homes:
            if slot in waiting and (slot, host) not in record.homes:
                for directory in homes.written_directories(self.wanted):
                    yield f"{self.name}.{slot}", self.target.hosts[host], directory

    def _copies(self, slot: int, host: str) -> list[str]:
        """Return the volumes of a slot that can hold it on a host. Only swarmnet's nodes report any."""
        if (node := self.target.hosts.get(host)) is None:
            return []
        own = {each.name for each in node.capabilities.volumes.copies if each.storage != types.STORAGE_SHARED}
        return [each for each in homes.volumes_of(self.wanted, slot, node) if each in own]

    def starting(self) -> types.ServiceSpec:
        """Return the target's next spec on its way to running."""
        if (record := record_of(self.arriving)) is None:
            return self.arriving
        replicas, hosts = self.wanted.replicas, [host for _, host in self.homes]
        if self._starts_slot_by_slot():
            # The one new host is the emptiest, so the scheduler gives it the one new slot.
            placed = {each.slot for each in self._target_tasks() if is_placed(each)}
            replicas = min(replicas, max(self.arriving.replicas, len(placed) + 1))
            hosts = hosts[:replicas]
        record = replace(record, replicas=self.wanted.replicas)
        return starting_spec(self.arriving, record, replicas, self._confine(set(hosts)))

    def waits_for(self) -> str:
        """Return what the target lacks before it runs in full, or "" if nothing."""
        if record_of(self.arriving) is None:
            return ""
        spec, tasks = self.wanted, self._target_tasks()
        count = spec.replicas if spec.mode in REPLICATED else len(self.target.eligible_hosts(spec))
        up = {each.slot or each.node_id for each in tasks if is_running(each)}
        if spec.restart.condition != types.RESTART_CONDITION_ANY:
            every = self.target.tasks_of(self.name)
            up |= {each.slot or each.node_id for each in every if each.state == types.TASK_STATE_COMPLETE}
        if len(up) >= count:
            return ""
        reasons = [e.message for e in self.target.tasks_of(self.name) if e.message and not is_running(e)]
        return f"{self.name} has {len(up)} of {count} tasks" + "".join(f": {each}" for each in reasons[-1:])

    def _target_tasks(self) -> list[types.Task]:
        return [each for each in self.target.tasks_of(self.name) if is_wanted(each)]

    def _needs_constraints(self) -> bool:
        """Report whether there is a slot that only constraints can send home."""
        return any(slot and not self._copies(slot, host) for slot, host in self.homes)

    def _starts_slot_by_slot(self) -> bool:
        is_spread = len({host for _, host in self.homes}) > 1
        return self._needs_constraints() and is_spread and homes.has_data_per_slot(self.wanted)

    def shares_hosts(self) -> bool:
        """Report whether the slots have several hosts, but not one each."""
        return 1 < len({host for _, host in self.homes}) < self.wanted.replicas

    def _confine(self, hosts: set[str]) -> list[str]:
        if not self._needs_constraints():
            return []
        ids = {self.target.hosts[host].meta.id for host in hosts & self.target.hosts.keys()}
        if len(ids) == 1:
            return [f"node.id=={ids.pop()}"]
        return [f"node.id!={each}" for each in sorted(self.target.nodes_by_id.keys() - ids)]

    def obstacles(self, volumes: Sequence[Volume], moving: Sequence[str]) -> Iterator[str]:
        """Yield the reasons not to begin. `moving` names all the services of the switch."""
        yield from self.stop_obstacles()
        if is_job(self.leaving):
            yield f"the job still runs in {self.source.name}. Wait until it has finished"
        elif self.leaving.mode != self.arriving.mode:
            yield "it has another mode in each swarm. Remove it from swarmnet, and import it again"
        elif record_of(self.arriving) is None:
            yield from self._rival_obstacles()
        else:
            yield from self.placement_obstacles()
            yield from self._volume_obstacles(volumes, moving)

    def stop_obstacles(self) -> Iterator[str]:
        for task in filter(self.is_out_of_reach, self.to_stop()):
            yield (
                f"{self.source.host(task)} is down in {self.source.name}, so its task may still run. Bring "
                "the node back. If its host is off for good, and its data can be given up, use `node rm` in "
                f"{self.source.name}"
            )

    def placement_obstacles(self) -> Iterator[str]:
        yield from self._host_obstacles()
        yield from self._slot_obstacles()
        yield from self._scaled_away_obstacles()

    def _scaled_away_obstacles(self) -> Iterator[str]:
        """Check a service that may have moved before it was scaled to zero. Ours would resume its copy."""
        has_run_here = (record_of(self.arriving) or Record()).turn > 0
        if has_run_here and not is_stopped(self.leaving) and self.wanted.mode in REPLICATED:
            hosts = self.hosts_with_copies()
            if not self.wanted.replicas and len(hosts) > 1:
                yield (
                    f"it has no replicas, so {self.source.name} no longer knows whether it last used the "
                    f"data on {listed(hosts)}. Scale it up on the right host, or remove the obsolete volumes"
                )

    def _rival_obstacles(self) -> Iterator[str]:
        """Check a target that somebody else has started, and that stays as it is."""
        hosts = {host for _, host in self.homes}
        others = {host for _, host in homes.last_homes(self.target, self.name)} - hosts
        if hosts and others and not is_stopped(self.leaving):
            yield (
                f"it already runs in {self.target.name}, with the data on {listed(others)}, while "
                f"{self.source.name} uses that on {listed(hosts)}. Scale the wrong one to zero"
            )

    def _host_obstacles(self) -> Iterator[str]:
        eligible, hosts = self.target.eligible_hosts(self.wanted), {host for _, host in self.homes}
        for host in sorted(hosts - eligible):
            yield (
                f"its data is on {host}, where {self.target.name} cannot run it. That host needs "
                f"{'a node' if self.target.name == DOCKER else 'a worker'} of that name which is ready and "
                "active, and meets the service's constraints"
            )
        if not eligible and not hosts and (self.wanted.replicas or self.to_stop()):
            yield f"no active node of {self.target.name} meets its constraints. Check the nodes' labels"
        if lacking := without_engine(self.target, eligible & self.source.hosts.keys()):
            yield (
                f"the workers on {listed(lacking)} cannot use Docker's volumes and images. Restart them with "
                "--docker-host"
            )

    def _slot_obstacles(self) -> Iterator[str]:
        if not is_stopped(self.leaving):
            for slot, tried in homes.doubtful_homes(self.source, self.name).items():
                yield (
                    f"slot {slot} does not run, and has been tried on {listed(tried)}. Constrain the service "
                    f"in {self.source.name} to the host with the current data"
                )
        if homes.has_data_per_slot(self.wanted) and self.homes != self.last_run.homes:
            yield (
                "its data is named after its slots, whose numbers have gaps. Scale it up until it has all "
                f"slots to {self.last_run.homes[-1][0]}"
            )
        if self._starts_slot_by_slot() and self.shares_hosts():
            yield (
                f"its data is named after its slots, some of which share a host, and {self.target.name} "
                "cannot be told where to start each. Stop and start this service by hand"
            )

    def _volume_obstacles(self, volumes: Sequence[Volume], moving: Sequence[str]) -> Iterator[str]:
        in_engines = {(e.hostname.lower(), e.name): e for e in volumes if e.executor == "docker"}
        if self.target.name == DOCKER:  # a worker that is away is no reason to keep Docker from its volumes
            answered = {each.hostname.lower() for each in volumes}
        else:
            answered = self.target.hosts.keys() - without_engine(self.target, set(self.target.hosts))
        for slot, host in self.homes:
            if host not in answered or host not in self.target.hosts:
                continue
            for name in homes.volumes_of(self.wanted, slot, self.target.hosts[host]):
                if (volume := in_engines.get((host, name))) is None:
                    yield (
                        f"the worker on {host} lists no volume {name}. Check that it and its engine are "
                        "running. If the volume is gone, restore it there"
                    )
                elif may_be_stateful(self.wanted) and (writers := _other_writers(volume, moving)):
                    yield (
                        f"it is stateful, and would wait for {listed(writers)}, which writes to {name} on "
                        f"{host}. Stop that container, or switch its service too"
                    )


def without_engine(swarm: Swarm, hosts: set[str]) -> set[str]:
    return {host for host in hosts if "docker" not in swarm.hosts[host].capabilities.executors}


def _other_writers(volume: Volume, moving: Sequence[str]) -> list[str]:
    """Return the containers that outlast the switch. Docker names a task's container SERVICE.SLOT.ID."""
    return [each for each in volume.containers if each.rsplit(".", 2)[0] not in moving]


def describe(task: types.Task, move: Move) -> str:
    name = task_name(move.name, task.slot, task.node_id)
    if move.is_out_of_reach(task):
        return f"{name} may still run on {move.source.host(task)}, which is down"
    return f"{name} is {state_name(task.state).lower()} on {move.source.host(task) or 'no node'}"
