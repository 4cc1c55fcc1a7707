"""The CLI on the real API and loops, with simulated hosts that have storage."""

import json
import time

from tests.sim.slot_world import Host, World
from tests.tools.stack_state import connect
from tests.unit import local_raft as local

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat import wording
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.identity.node_status import set_node_message
from swarmnet.manager.dispatcher.registration import register
from swarmnet.manager.store import Store
from swarmnet.manager.transitions.recovery import become_only_manager

WRITE = "--mount=source=data,target=/srv"
READ = f"{WRITE},readonly"
DB = f"--stateful {WRITE}"
CACHE = f"--stateful=false {WRITE}"
JOB = "--mode=replicated-job"
GUESTS = [f"{JOB} {READ}", f"{JOB} {WRITE}", READ]


def on(name):
    return f"--constraint=node.hostname=={name}"


class Swarm(World):
    """Three workers. Without a reason to go elsewhere, a task goes to w1, then w2, and last to w3."""

    def __init__(self, host, folder):
        busy = (local.service(f"busy{n}", 4 * n - 4, constraints=[f"node.hostname==w{n}"]) for n in (2, 3))
        super().__init__(*busy, local.network("net", encrypted=False))
        self.host, self.fake, self.folder, self.now = host, host.manager(), folder, time.time()

    def run(self, line, statuses=(0,)):
        """Run a command, and let the swarm follow."""
        api = Store(self.state)
        api.attach(local.LocalRaft(api))
        connect(self.fake, api)
        self.fake.answers["GetRaftStatus"] = [control.RaftStatus(leader_id="m", members=[{"node_id": "m"}])]
        result = self.host.swarmnet(*line.split())
        assert result.status in statuses, result.err
        self.wait(30)
        return result.out + result.err

    def wait(self, seconds):
        for _ in range(3):
            self.settle(waits=False)
            self.now += seconds / 3
        self.settle(waits=False)

    def create(self, name, *options):
        return self.run(f"service create -d --name={name} {' '.join(options)} host true")

    def create_on(self, node, name, *options):
        """Create a service on a node, and remove its constraint again."""
        self.create(name, on(node), *options)
        self.run(f"service update -d --constraint-rm=node.hostname=={node} {name}")

    def deploy(self, *names, options="", **deploy):
        service = {"image": "host", "command": "true", "volumes": ["data:/srv"], "networks": ["net"]}
        service["deploy"] = {"labels": {"swarmnet.stateful": True}, **deploy}
        stack = {"volumes": {"data": {}}, "networks": {"net": {"external": True}}}
        (file := self.folder / "stack.yml").write_text(
            json.dumps({"services": dict.fromkeys(names, service)} | stack)
        )
        return self.run(f"stack deploy -c {file} {options} s")

    def slots(self, name):
        return {task.slot: task.node_id.removeprefix("node-") for task in self.processes(name)}

    def status(self):
        return self.run("status", statuses=(0, 2))

    def give(self, node, *users, **fields):
        """Put a copy on a node, as if these stateful services had written to it."""
        users = [{"service": each, "slot": 1, "stateful": True} for each in users]
        self.hosts[node].volumes = [types.VolumeCopy(**{"name": "data", "users": users} | fields)]
        self.wait(0)

    def leave(self, name):
        self.hosts[name].processes.clear()
        self.mark_down(name)
        local.edit(
            self.state,
            types.Node,
            f"node-{name}",
            lambda n: set_node_message(n, wording.NODE_LEFT, types.ABSENCE_LEFT),
        )
        self.wait(30)

    def join(self, hostname, volumes):
        self.hosts["new"] = Host(volumes=volumes, files={each.name for each in volumes})
        node = local.node("new", 9, hostname=hostname, capabilities={"cluster_version": CURRENT})
        local.commit(self.state, lambda t: t.put(node), self.now)
        self.wait(30)

    def shut_down(self, name, *, reports=True):
        self.announce(name, types.DEPARTURE_SHUTDOWN)
        self.hosts[name].reboot()
        if reports:
            self.wait(0)
        self.mark_down(name)

    def restore(self, backup):
        self.elect(backup)
        me = types.Node(meta={"id": "node-m1"}, role=types.ROLE_MANAGER, hostname="m1")
        become_only_manager(self.state, me, self.now, self.state.index + 1)
        self.elect()
        for host in self.hosts.values():
            host.is_connected = False
            host.results.clear()

    def say_hello(self, *names):
        for name in names:
            host, node = self.hosts[name], self.node(name)
            hello = dispatcher.Hello(
                hostname=name, data_path_address=node.data_path_address, capabilities=node.capabilities
            )
            hello.capabilities.volumes.CopyFrom(
                types.VolumeReport(
                    copies=host.volumes, running=host.records.running, mounts=host.records.mounts
                )
            )
            hello.volumes_in_use.extend(
                m.source for task in host.processes.values() for m in task.spec.mounts
            )
            local.commit(self.state, lambda t: register(t, node.meta.id, hello), self.now)  # noqa: B023
            host.is_connected = True
            self.wait(30)
