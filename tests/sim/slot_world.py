"""The leader's orchestration loops with simulated hosts, whose processes outlive their contact with it."""

from dataclasses import dataclass, field

from tests.unit import local_raft as local

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.dispatcher_pb2 import TaskStatus
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.orchestrator.last_rules import update_rules
from swarmnet.core.orchestrator.mounts import local_volumes
from swarmnet.core.orchestrator.node_features import FEATURES
from swarmnet.core.orchestrator.placement import Placement
from swarmnet.core.orchestrator.preparation import requested_node
from swarmnet.core.orchestrator.slots import updates
from swarmnet.core.orchestrator.slots.volumes import records
from swarmnet.core.orchestrator.storage import location_of, writable_mounts
from swarmnet.core.schema import new_state
from swarmnet.core.store.objects import copy_of
from swarmnet.manager.dispatcher.assigned_tasks import fill_task
from swarmnet.manager.dispatcher.statuses import Statuses
from swarmnet.manager.orchestrator import allocator, orchestrator, reaper, scheduler

RUNNING = types.TASK_STATE_RUNNING
VOLUME = [types.Mount(type=types.MOUNT_TYPE_VOLUME, source="data", target="/srv")]


@dataclass
class Host:
    is_connected: bool = True
    processes: dict[str, types.Task] = field(default_factory=dict)
    results: dict[str, TaskStatus] = field(default_factory=dict)
    volumes: list[types.VolumeCopy] = field(default_factory=list)
    out_of_reach: list[types.VolumeCopy] = field(default_factory=list)
    records: types.VolumeReport = field(default_factory=types.VolumeReport)
    shared: set[str] = field(default_factory=set)
    """The sources of the mounts that are on shared storage here."""
    files: set[str] = field(default_factory=set)
    """The sources of the mounts that have files here. Each task leaves some, unless they are in `idle`."""
    idle: set[str] = field(default_factory=set)
    single_files: set[str] = field(default_factory=set)
    lingering: set[str] = field(default_factory=set)
    """The ids of the tasks that take their time to stop."""

    starts_as: int = RUNNING
    """The state that its tasks reach."""
    prepares_to: int = types.PREPARATION_STATE_READY
    """The state that its preparations reach."""
    is_sick: bool = False
    unkillable: set[str] = field(default_factory=set)

    def end(self, task_id, state, **fields):
        self.processes.pop(task_id, None)
        self.unkillable.discard(task_id)
        self.results[task_id] = TaskStatus(task_id=task_id, state=state, **fields)

    def examine(self, task):
        return {
            index: types.STORAGE_SHARED if mount.source in self.shared else types.STORAGE_OWN
            for index, mount in enumerate(task.spec.mounts)
        }

    def lacks_files(self, task):
        needed = {task.spec.mounts[each.mount].source for each in task.expected_data if each.has_files}
        return needed - self.files - self.shared

    def look_into(self, scanned, tasks):
        in_use = {mount.source for task in tasks for mount in task.spec.mounts}
        contents = dict.fromkeys(self.idle - self.files - in_use, types.CONTENT_EMPTY)
        contents |= dict.fromkeys(self.single_files, types.CONTENT_SINGLE_FILE)
        for source, content in contents.items():
            location = location_of(types.Mount(type=types.MOUNT_TYPE_BIND, source=source))
            for record in (each for each in scanned.mounts if each.name == location):
                record.content = content

    def lose_volumes(self):
        """Delete the volumes as another program would."""
        self.records = records.updated(self.records, (), [])
        self.volumes = list(self.records.copies)

    def reboot(self):
        for task_id in list(self.processes):
            self.end(task_id, types.TASK_STATE_FAILED, host_restarted=True)


class World:
    def __init__(self, *objects, workers=3, version=CURRENT):
        self.state, self.now = new_state(), local.NOW
        self.hosts = {f"w{n}": Host() for n in range(1, workers + 1)}
        self.starts: list[types.Task] = []
        capabilities = types.NodeCapabilities(cluster_version=version, memory_bytes=100, features=FEATURES)
        nodes = [local.node(name, int(name[1:]), capabilities=capabilities) for name in self.hosts]
        local.fill(self.state, *nodes, *objects, version=version)
        self.elect()
        self.settle()

    def elect(self, snapshot=None):
        """Continue on another manager, which has only a snapshot."""
        snapshot, self.state = snapshot or self.state.freeze()(), new_state()
        self.state.restore(snapshot)
        self.statuses = Statuses(self.state)
        slots = orchestrator.Orchestrator(self.statuses.unreported, self.roll_call)
        loops = scheduler.Scheduler(), slots, allocator.Allocator(), reaper.Reaper()
        self.plans = [each.plan for each in (self.statuses, *loops)]

    def roll_call(self, node_ids):
        return {id_: True for id_ in node_ids if not self.hosts[id_.removeprefix("node-")].is_connected}

    def work(self, name):
        """Let a connected worker follow its assignment, stopping before it starts, and report."""
        host, node = self.hosts[name], self.node(name)
        if not host.is_connected or node is None:
            return
        assigned = {} if node.drained_by_force else self.state.get_index(Placement).tasks_on(node.meta.id)
        wanted = {id_: task for id_, task in assigned.items() if task.desired_state == RUNNING}
        for id_ in [*host.processes, *assigned]:
            if id_ not in wanted and id_ not in host.results and id_ not in host.unkillable | host.lingering:
                host.end(id_, types.TASK_STATE_SHUTDOWN)
        stuck = {(host.processes[id_].service_id, host.processes[id_].slot) for id_ in host.unkillable}
        waiting = {id_ for id_, e in wanted.items() if (e.service_id, e.slot) in stuck} - {
            *host.processes,
            *host.results,
        }
        for id_, task in wanted.items():
            if id_ in waiting:
                continue
            if id_ not in host.results and id_ not in host.processes and task.restored:
                host.end(id_, types.TASK_STATE_FAILED, host_restarted=True)
            elif id_ not in host.results and id_ not in host.processes and host.is_sick:
                host.end(id_, types.TASK_STATE_REJECTED, host_fault=True)
            elif id_ not in host.results and id_ not in host.processes and host.lacks_files(task):
                host.end(id_, types.TASK_STATE_REJECTED, host_fault=True, reason=types.TASK_REASON_VOLUME)
            elif id_ not in host.results and id_ not in host.processes:
                host.files |= {mount.source for mount in writable_mounts(task.spec)} - host.idle
                host.processes[id_] = task
                self.starts.append(task)
                if host.starts_as > RUNNING:
                    host.end(id_, host.starts_as)
        reports = [
            host.results.get(id_)
            or TaskStatus(task_id=id_, state=host.starts_as, unkillable=id_ in host.unkillable)
            for id_ in assigned
            if id_ not in waiting
        ]
        for task in filter(requested_node, self.state.get_index(Placement).preparing_on(node.meta.id)):
            state = types.PREPARATION_STATE_FAILED if host.is_sick else host.prepares_to
            answer = types.Preparation(state=state, number=task.preparation.number)
            reports.append(TaskStatus(task_id=task.meta.id, preparation=answer, host_fault=host.is_sick))
        self.statuses.offer(node.meta.id, reports)
        self.report_volumes(name)

    @staticmethod
    def _keep_engines_view(host, scanned):
        listed = {records.key_of(each): each for each in host.volumes}
        for record in scanned.copies:
            before = listed.get(records.key_of(record), record)
            record.foreign, record.container = before.foreign and not record.users, before.container
        scanned.out_of_reach.extend(host.out_of_reach)

    def report_volumes(self, name):
        host, node = self.hosts[name], copy_of(self.node(name))
        tasks = [copy_of(each) for each in host.processes.values() if each.spec.mounts]
        for task in tasks:
            fill_task(self.state, task)
            update_rules(self.state, task)
        has_engine = "docker" in node.capabilities.executors
        started = [records.Started(e, has_engine and e.spec.image != "host", host.examine(e)) for e in tasks]
        created = {records.Key(name, e.is_container) for e in started for name in local_volumes(e.task.spec)}
        found = created.union(map(records.key_of, host.volumes))
        known = types.VolumeReport(
            copies=host.volumes, missing=host.records.missing, mounts=host.records.mounts
        )
        scanned = records.updated(known, found, started)
        running = filter(None, (records.running_slot(each, scanned) for each in tasks))
        self._keep_engines_view(host, scanned)
        host.look_into(scanned, tasks)
        host.volumes, host.records = list(scanned.copies), records.with_running(scanned, running)
        if (report := records.report(host.records)) != node.capabilities.volumes:
            node.capabilities.volumes.CopyFrom(report)
            local.commit(self.state, lambda t: t.put(node), self.now)

    def settle(self, *, waits=True):
        """Run until nothing changes. With `waits`, also let all delays pass."""
        for _ in range(200):
            before = self.state.index
            for name in self.hosts:
                self.work(name)
            due = local.settle(self.state, *self.plans, now=self.now)
            if self.state.index == before:
                if due is None or not waits:
                    return
                self.now = max(due, self.now) + 0.001
        raise AssertionError("the swarm does not come to rest")

    def node(self, name):
        return self.state.get(types.Node, f"node-{name}")

    def set_node(self, name, **fields):
        local.commit(self.state, lambda t: t.put(_with(t.edit(self.node(name)), fields)), self.now)

    def announce(self, name, departure):
        node = copy_of(self.node(name))
        node.capabilities.departure = departure
        local.commit(self.state, lambda t: t.put(node), self.now)

    def set_fault(self, name, reason):
        """Make a host unable to run tasks and report that. An empty reason ends the fault."""
        self.hosts[name].is_sick, node = bool(reason), copy_of(self.node(name))
        node.capabilities.ClearField("conditions")
        if reason:
            node.capabilities.conditions.add(kind=types.CONDITION_KIND_CANNOT_RUN_TASKS, subject=reason)
        local.commit(self.state, lambda t: t.put(node), self.now)

    def mark_down(self, name, *, host_runs=False):
        self.hosts[name].is_connected = False
        self.set_node(name, state=types.NODE_STATE_DOWN, absence=0, stand_in_node_id="", host_runs=host_runs)

    def excuse(self, name, stand_in):
        self.hosts[name].is_connected = False
        self.set_node(
            name,
            state=types.NODE_STATE_UNKNOWN,
            absence=types.ABSENCE_EXCUSED,
            stand_in_node_id=f"node-{stand_in}",
        )

    def reconnect(self, name):
        self.hosts[name].is_connected = True
        self.announce(name, types.DEPARTURE_NONE)
        self.set_node(name, state=types.NODE_STATE_READY, absence=0, stand_in_node_id="", host_runs=False)

    def set_spec(self, name, **fields):
        local.edit(self.state, types.Service, f"svc-{name}", lambda service: _with(service.spec, fields))

    def update(self, name, **spec):
        def change(service):
            service.previous_spec.CopyFrom(service.spec)
            for field_name in spec:
                service.spec.ClearField(field_name)
            service.spec.MergeFrom(types.ServiceSpec(**spec))
            service.spec.force_update += 1
            updates.begin(service, self.now)

        local.edit(self.state, types.Service, f"svc-{name}", change)

    def tasks(self, name):
        return list(self.state.get_index(Placement).tasks_of(f"svc-{name}").values())

    def processes(self, name):
        return [t for host in self.hosts.values() for t in host.processes.values() if t.spec.name == name]

    def running_on(self, name):
        """Return the hosts on which the service really has processes."""
        return [task.node_id.removeprefix("node-") for task in self.processes(name)]


def _with(message, fields):
    for name, value in fields.items():
        setattr(message, name, value)
    return message
