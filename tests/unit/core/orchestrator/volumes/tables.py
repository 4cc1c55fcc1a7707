"""Tables of swarm states, built without the CLI or the control loops.

A row is `STEPS -> EXPECTED`. Steps are calls of `Swarm`'s methods, separated by semicolons, and an indented
row continues the one above it. In EXPECTED, `...` stands for any text. The swarm has the workers w1 to w3.
"""

import re
from collections import defaultdict
from contextlib import suppress
from copy import deepcopy

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT, V0_8
from swarmnet.core.compat.wording import NODE_LEFT
from swarmnet.core.ids import STACK_LABEL
from swarmnet.core.orchestrator.mounts import local_volumes
from swarmnet.core.orchestrator.slots.volumes import records
from swarmnet.core.orchestrator.slots.volumes.copies import Copies
from swarmnet.core.orchestrator.slots.volumes.homes import Homes
from swarmnet.core.orchestrator.slots.volumes.names import name_on, slot_task
from swarmnet.core.orchestrator.slots.volumes.outcomes import Blocked
from swarmnet.core.orchestrator.slots.volumes.pending import PendingTask
from swarmnet.core.orchestrator.slots.volumes.protection import is_stateful
from swarmnet.core.orchestrator.storage import location_of
from swarmnet.core.orchestrator.task_reasons import set_task_message
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.control.volume_choices import give_up_data

_MOUNTS = {
    "anonymous": {"source": ""},
    "bound": {"volume_options": {"o": "bind", "device": "/bound"}},
    "memory": {"volume_options": {"type": "tmpfs", "device": "tmpfs"}},
    "nfs": {"volume_options": {"type": "nfs", "device": ":/export"}},
}
_STORAGE = {
    "disk": types.STORAGE_OWN_DISK,
    "memory": types.STORAGE_TRANSIENT,
    "nfs": types.STORAGE_SHARED,
    "shared": types.STORAGE_SHARED,
    "socket": types.STORAGE_TRANSIENT,
    "uncertain": types.STORAGE_UNCERTAIN,
    "unexamined": types.STORAGE_UNSPECIFIED,
}
"""What a worker finds behind a source of this name. Any other is its own."""
_TEMPLATES = {"node": "{{.Node.Hostname}}", "slot": "{{.Task.Slot}}", "task": "{{.Task.ID}}"}
_SPECS = {
    "global": {"mode": types.SERVICE_MODE_GLOBAL},
    "job": {"mode": types.SERVICE_MODE_REPLICATED_JOB},
    "opt-out": {"stateful": False},
    "stateful": {"stateful": True},
}
_RECORDS = {
    "container": {"container": "c1"},
    "empty": {"content": types.CONTENT_EMPTY},
    "file": {"content": types.CONTENT_SINGLE_FILE},
    "foreign": {"foreign": True},
    "refilled": {"refilled": True},
    "shared": {"storage": types.STORAGE_SHARED},
}


def table(text):
    """Parametrize a test with the `steps` and the `expected` text of each row."""
    rows, parents = [], {}
    for line in text.splitlines():
        if line.strip() and not line.lstrip().startswith("#"):
            steps, arrow, expected = (each.strip() for each in line.partition("->"))
            depth = len(line) - len(line.lstrip())
            parents = {each: parents[each] for each in parents if each < depth} | {depth: steps}
            if arrow:
                steps = "; ".join(filter(None, parents.values()))
                rows.append(pytest.param(steps, _Expected(expected), id=steps))
    return pytest.mark.parametrize(("steps", "expected"), rows)


class _Expected(str):
    __slots__ = ()
    __hash__ = str.__hash__

    def __eq__(self, actual):
        return bool(re.fullmatch(".*".join(map(re.escape, self.split("..."))), actual))


def listed(items):
    return ", ".join(items) or "none"


def describe(outcome):
    """Return an outcome as `only w1`, `prefers w1, w2`, `anywhere`, `... except w1` or `waits [w1]: why`."""
    if outcome is None:
        return "none"
    if isinstance(outcome, Blocked):
        choices = (
            "" if outcome.choices is None else f" [{', '.join(e.node.meta.id for e in outcome.choices)}]"
        )
        return f"waits{choices}: {outcome.reason}"
    nodes = ", ".join(sorted(node.meta.id for node in outcome.nodes))
    where = f"{'only' if outcome.is_required else 'prefers'} {nodes}" if nodes else "anywhere"
    avoid = f" except {', '.join(sorted(outcome.avoid))}" if outcome.avoid else ""
    return where + avoid + (f": {outcome.advice}" if outcome.advice else "")


def _mount(word):
    """Return a mount such as `data`, `/srv:ro` or `data-{node}`. `data:nfs` is an `nfs` with that name."""
    source, _, option = word.format(**_TEMPLATES).partition(":")
    kind = types.MOUNT_TYPE_BIND if source.startswith("/") else types.MOUNT_TYPE_VOLUME
    fields = {"type": kind, "source": source, "read_only": option == "ro"}
    return types.Mount(**fields | _MOUNTS.get(option, _MOUNTS.get(source, {})))


def _slot(word):
    name, _, number = word.partition(".")
    return name, int(number or 1)


def _constraint(word):
    """Turn `w1` into a constraint for that node, and `!w1` into one against it."""
    return f"node.hostname!={word[1:]}" if word.startswith("!") else f"node.hostname=={word}"


class _Host:
    """What a worker knows, which a recovery of the managers does not change."""

    def __init__(self):
        self.records, self.volumes, self.started = types.VolumeReport(), set(), {}
        self.marks, self.out_of_reach = defaultdict(dict), []

    def report(self):
        started = list(self.started.values())
        self.records = records.updated(self.records, self.volumes, started)
        running = filter(None, (records.running_slot(each.task, self.records) for each in started))
        report = records.with_running(self.records, running)
        for record in *report.copies, *report.mounts:
            record.MergeFrom(types.VolumeCopy(**self.marks[record.name]))
        report.out_of_reach.extend(self.out_of_reach)
        return report


class Swarm:
    """A state after some steps. A SLOT is `db.2`, or `db` for `db.1`. A node's id is its name."""

    def __init__(self, steps):
        self.state, self.now, self.hosts = new_state(), local.NOW, defaultdict(_Host)
        self.subject = self.saved = None
        self._put(types.Cluster(meta={"id": "cluster"}, cluster_version=CURRENT))
        for name in "w1", "w2", "w3":
            self._join(name, name)
        for step in filter(None, steps.split("; ")):
            method, *arguments = step.split()
            getattr(self, method)(*arguments)

    # Reading

    def service(self, name):
        (service,) = (each for each in self.state.all(types.Service) if each.spec.name == name)
        return service

    def node(self, id_):
        return self.state.get(types.Node, id_)

    def last_task(self, slot):
        """Return a slot's last task, or for `db@w1` its last on that node."""
        slot, _, node = slot.partition("@")
        tasks = (e for e in self.state.all(types.Task) if (e.spec.name, e.slot) == _slot(slot))
        return max((e for e in tasks if node in ("", e.node_id)), key=lambda e: e.meta.created_at.seconds)

    def pending(self):
        """Return the task of the last `queue`, or else the next one of the service that was created last."""
        if isinstance(self.subject, str):
            self.queue(self.subject)
        transaction = Transaction(self.state)
        return PendingTask(transaction, Copies(transaction), self.subject)

    # Services

    def create(self, name, *words):
        """Create a single replica with the options of `update`. A name such as s_db is of the stack s."""
        service = local.service(name, labels={STACK_LABEL: name.partition("_")[0]} if "_" in name else {})
        service.meta.id, self.subject = f"{name}-{self.state.index}", name
        self._put(self._with(service, words))

    def update(self, name, *words):
        """Set the mounts (`data`, `/srv:ro`), the flags of `_SPECS`, and the options below."""
        self._put(self._with(deepcopy(self.service(name)), words))

    def _with(self, service, words):
        spec, file, mounts = service.spec, service.stack_file, []
        for word in words:
            match word.split("="):
                case ["replicas", count]:
                    spec.replicas = int(count)
                case ["image", image]:  # any but `host` runs in Docker
                    spec.image = image
                case ["on", nodes]:
                    spec.constraints[:] = map(_constraint, filter(None, nodes.split(",")))
                case ["omitted" | "listed" as field, name]:
                    getattr(file, field).append(self.service(name).meta.id)
                case ["common-volume", name]:
                    file.common_volumes.append(name)
                case ["common-on", nodes]:
                    file.common_constraints.extend(map(_constraint, nodes.split(",")))
                case [flag] if flag in _SPECS:
                    for field, value in _SPECS[flag].items():
                        setattr(spec, field, value)
                case [source]:
                    mounts.append(_mount(source))
                case _:
                    raise ValueError(word)
        if mounts:
            del spec.mounts[:]
            spec.mounts.extend(mounts)
        return service

    def prune(self, name):
        """Delete a service's ended tasks, as a scale to zero does."""
        for task in list(self.state.all(types.Task)):
            if task.spec.name == name and task.state > types.TASK_STATE_RUNNING:
                local.remove(self.state, types.Task, task.meta.id)

    def rm(self, name):
        self.prune(name)
        local.remove(self.state, types.Service, self.service(name).meta.id)

    def choose(self, slot, node):
        """Choose a node for a slot that has no task."""
        task, service = self._task(slot), deepcopy(self.service(_slot(slot)[0]))
        last = self.state.get_index(Homes).last_task_id(task)
        del service.chosen_copies[:]
        service.chosen_copies.add(slot=task.slot, node_id=node, after_task_id=last)
        self._put(service)

    # Tasks

    def queue(self, slot, *words):
        """Add a pending task with the options of `_task`."""
        self.subject = self._task(slot, types.TASK_STATE_PENDING, words)
        self._put(self.subject)

    def assign(self, slot, node, *words):
        self._put(self._task(slot, types.TASK_STATE_ASSIGNED, [f"node={node}", *words]))

    def run(self, slot, node, *words):
        """Start a task. `finds=shared` overrides what its worker finds behind the mounts."""
        self.assign(slot, node, *words)
        task = deepcopy(self.last_task(slot))
        task.state = types.TASK_STATE_RUNNING
        task.started_at.CopyFrom(stamp(self.now))
        self._put(task)
        task, host, storage = deepcopy(task), self.hosts[node], {}
        for index, mount in enumerate(task.spec.mounts):
            kind = next((e.removeprefix("finds=") for e in words if "finds=" in e), mount.source.strip("/"))
            storage[index] = _STORAGE.get(kind, types.STORAGE_OWN)
            mount.source = name_on(mount.source, task, self.node(node))
        if is_stateful(self.state, self.service(task.spec.name)):
            task.spec.stateful = True  # as in its assignment
        host.started[task.meta.id] = records.Started(task, task.spec.image != "host", storage)
        host.volumes |= {records.Key(name, task.spec.image != "host") for name in local_volumes(task.spec)}
        self._report(node)

    def stop(self, slot):
        """Stop a slot's tasks on their workers, including those that a recovered state lacks."""
        for node, host in list(self.hosts.items()):
            for id_, (task, *_) in list(host.started.items()):
                if (task.spec.name, task.slot) == _slot(slot):
                    del host.started[id_]
                    self._report(node)
        with suppress(ValueError):
            self.end(slot, "SHUTDOWN")

    def ran(self, slot, node, *words):
        self.run(slot, node, *words)
        self.stop(slot)

    def end(self, slot, state, reason="UNSPECIFIED"):
        """Give a slot's last task a final state, without a word from its worker's storage."""
        self._change(slot, reason, state=types.TaskState.Value(f"TASK_STATE_{state}"))
        self.dismiss(slot, reason)

    def dismiss(self, slot, reason="UNSPECIFIED"):
        self._change(slot, reason, desired_state=types.TASK_STATE_SHUTDOWN)

    def unassign(self, slot):
        """Make a task pending again, as a state that is older than its start has it."""
        self._change(slot, "UNSPECIFIED", state=types.TASK_STATE_PENDING)

    def starting(self, slot):
        """Report that a slot's last task runs, but is not healthy yet."""
        self._change(slot, "STARTING")

    def reject(self, slot, node, *words):
        """Let a worker reject a task, because it misses the data."""
        self.assign(slot, node, *words)
        self.end(slot, "REJECTED", "VOLUME")

    def set(self, slot, flag):
        self._change(slot, "UNSPECIFIED", **{flag: True})

    def _change(self, slot, reason, **fields):
        task = deepcopy(self.last_task(slot))
        task.MergeFrom(types.Task(**fields))
        set_task_message(task, "", types.TaskReason.Value(f"TASK_REASON_{reason}"))
        self._put(task)

    def _task(self, slot, state=types.TASK_STATE_PENDING, words=()):
        """Return a slot's next task, with options such as `waiting` for its data, `chosen=w1` or `empty`."""
        name, number = _slot(slot)
        task = slot_task(self.service(name), number)
        task.meta.id, task.state, task.desired_state = f"t{self.state.index}", state, types.TASK_STATE_RUNNING
        options = dict(word.partition("=")[::2] for word in words)
        task.node_id, task.chosen_node_id = options.get("node", ""), options.get("chosen", "")
        task.accepts_empty = "empty" in options
        if "waiting" in options:
            set_task_message(task, "waits", types.TASK_REASON_VOLUME)
        if "prepared" in options:
            task.after = self.last_task(slot).meta.id
            task.preparation.SetInParent()
        if "unprepared" in options:
            task.preparation.state = types.PREPARATION_STATE_FAILED
        return task

    # Storage

    def has(self, node, source, *words):
        """Give a node a volume, which may be `docker`'s or `out-of-reach`, or mark a record (`_RECORDS`)."""
        host = self.hosts[node]
        if "out-of-reach" in words:
            host.out_of_reach.append(types.VolumeCopy(name=source, docker=True, foreign=True))
        elif source.startswith("/"):
            source = location_of(_mount(source))
        else:
            host.volumes.add(records.Key(source, "docker" in words))
        for word in words:
            host.marks[source] |= _RECORDS.get(word, {})
        self._report(node)

    def lose(self, node, name):
        """Let a volume vanish, as with its disk."""
        self.hosts[node].volumes -= {records.Key(name, False), records.Key(name, True)}
        self._report(node)

    def volume_rm(self, node, name):
        copies = self.hosts[node].records.copies
        copies.remove(next(each for each in copies if each.name == name))
        self.lose(node, name)

    # Nodes

    def drain(self, node):
        self._edit(node, availability=types.AVAILABILITY_DRAIN)

    def down(self, node):
        self._edit(node, state=types.NODE_STATE_DOWN)

    def hang(self, node):
        """Stop a worker on a host that still answers."""
        self._edit(node, state=types.NODE_STATE_DOWN, host_runs=True)

    def network_only(self, node):
        self._edit(node, capabilities={"network_only": True})

    def leave(self, node):
        self._edit(node, state=types.NODE_STATE_DOWN, message=NODE_LEFT)

    def rejoin(self, node):
        """Join a node's host again, as w1b for w1."""
        self.hosts[f"{node}b"] = deepcopy(self.hosts[node])
        self._join(f"{node}b", node[:2])
        self._report(f"{node}b")

    def node_rm(self, node):
        def remove(transaction):
            give_up_data(transaction, self.node(node), force=True)
            transaction.remove(self.node(node))

        local.commit(self.state, remove, self.now)

    # The swarm

    def old_cluster(self):
        local.set_version(self.state, V0_8)

    def old_snapshot(self):
        """Restart from a snapshot without directories, as 0.8.0 saved it."""
        snapshot = store.Snapshot.FromString(self.state.freeze()())
        homes = store.SlotHomes.FromString(snapshot.indexes["homes"])
        homes.ClearField("directories")
        snapshot.indexes["homes"] = homes.SerializeToString()
        self.state.restore(snapshot.SerializeToString())

    def step_clock(self, seconds):
        self.now += int(seconds)

    def backup(self):
        self.saved = self.state.freeze()()

    def recover(self, *connected):
        """Return to the last `backup`, if any, and `connect` these workers."""
        if self.saved:
            self.state.restore(self.saved)
            self.state.index += 1000  # keeps new ids apart from the lost ones
        for node in list(self.state.all(types.Node)):
            self._edit(node.meta.id, volumes_awaited=True, recovered_at=stamp(self.now))
        self.state.get_index(Homes).mark_recovered()
        self.connect(*connected)

    def connect(self, *nodes):
        for node in nodes:
            changed, host = deepcopy(self.node(node)), self.hosts[node]
            in_use = sorted(key.name for key in records.written_volumes(host.started.values()))
            changed.MergeFrom(types.Node(recovered_in_use=in_use, recovered_running=host.report().running))
            changed.volumes_awaited, changed.state = False, types.NODE_STATE_READY
            self._put(changed)
            self._report(node)

    def _join(self, id_, hostname):
        capabilities = {"executors": ["docker"]}
        self._put(
            local.node(
                hostname, len(self.state.all(types.Node)) + 1, meta={"id": id_}, capabilities=capabilities
            )
        )

    def _report(self, node):
        report = self.hosts[node].report()
        if (changed := deepcopy(self.node(node))) and not changed.volumes_awaited:
            changed.capabilities.volumes.CopyFrom(report)
            self._put(changed)

    def _edit(self, node, **fields):
        changed = deepcopy(self.node(node))
        changed.MergeFrom(types.Node(**fields))
        self._put(changed)

    def _put(self, item):
        self.now += 1
        local.commit(self.state, lambda transaction: transaction.put(item), self.now)
