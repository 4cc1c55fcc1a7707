"""Upgrade a running swarm node by node, under streams on encrypted networks and the explorer's traffic.

    make upgrade FROM=RELEASE

The lab and its initial daemons run that release. This process and the replacement daemons run the working
tree. Logs to standard error, and prints one JSON object per figure. The exit status is 1 if a check fails.
"""

import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.report import line
from tests.faults.hitless.attached import AttachedContainers
from tests.faults.hitless.clients import Clients
from tests.faults.hitless.measure import Interval, Streams
from tests.faults.hitless.rotations import Rotations
from tests.faults.hitless.stored_images import StoredImages
from tests.faults.hitless.swarm import ExperimentError, Swarm, eventually
from tests.faults.hitless.volumes import Volumes
from tests.faults.hitless.workload import NETWORKS, Workload

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.lab.instance import HOSTS
from swarmnet.core.compat.version import CURRENT
from swarmnet.host.daemon.directories import RELEASE_FILE
from swarmnet.lab import Host, Lab

_RATE_PER_S: Final = 100.0
_TIMEOUT_S: Final = 180.0
_GRACE_S: Final = 1
_HEARTBEAT_S: Final = 20
"""A worker may miss three heartbeats. Restarting one takes up to 20 s on the lab's single CPU."""
_UNTIL_REFUSED: Final = """
"$1" >"$2" 2>&1 &
until grep 'too old' "$2"; do kill -0 $! || exit 1; sleep 0.5; done
kill $!; wait
"""
"""A script that runs daemon $1, logging to file $2, until the managers refuse it."""
_LATE: Final = "late"
"""The name of a network and service created after the managers are upgraded and before the workers are."""


class Upgrade:
    def __init__(self, lab: Lab, old_bin: Path, folder: Path) -> None:
        """`old_bin` is the directory with the commands of the release that the lab started with."""
        self._lab = lab
        self._old_bin = old_bin
        self._folder = folder
        self._swarm = Swarm(lab)
        self._workload = Workload(self._swarm)
        self._managers, self._workers = lab.of_kind("manager"), lab.of_kind("worker")
        self._replaced_s: list[float] = []
        self.ok = True

    def figure(self, case: str, unit: str, values: Sequence[float], target: float | None = None) -> None:
        record = line("upgrade", case, unit, values, target)
        self.ok = self.ok and '"ok": false' not in record
        print(record, flush=True)

    def run(self) -> None:
        """Upgrade all nodes and print the figures. Raise ExperimentError if the run cannot continue."""
        self._swarm.update(retire_grace=_GRACE_S, heartbeat_period=_HEARTBEAT_S)
        self._workload.build()
        containers = AttachedContainers(self._lab, self._swarm, self._old_bin)
        images = StoredImages(self._lab, self._folder)
        clients = Clients(self._lab, _HEARTBEAT_S)
        volumes = Volumes(self._lab)
        streams = Streams(self._lab, self._folder, self._workload.plan())
        try:
            streams.start(_RATE_PER_S, _TIMEOUT_S)
            clients.start()
            with streams.interval("upgrade") as interval:
                self._replace_all(streams, interval, containers)
        finally:
            streams.stop()
        probes, mistakes = clients.finish()
        print(interval.summary(), *mistakes, sep="\n", file=sys.stderr)
        self.figure("probes of tasks, virtual IPs and published ports", "probes", [probes])
        self.figure("probes lost, misdirected or wrongly admitted", "probes", [len(mistakes)], 0)
        self.figure("datagrams sent meanwhile", "datagrams", [interval.sent])
        self.figure("datagrams lost", "datagrams", [interval.lost], 0)
        self.figure("packets that the lab's CPU had no room for", "packets", [interval.backlog_drops])
        self.figure("key rotations meanwhile", "rotations", [interval.rotations])
        self.figure("a daemon replaced, until all nodes are well", "s", self._replaced_s)
        self.figure("cluster versions below this release's", "versions", [CURRENT - self._version()], 0)
        self.figure("epochs without per-pair keys", "epochs", [self._weak_epochs()], 0)
        self.figure("daemons left of the earlier release", "daemons", [len(self._old_daemons())], 0)
        self.figure(
            "networks whose tasks did not live through it",
            "networks",
            [len(self._workload.changed_networks())],
            0,
        )
        self.figure("attached containers with new links", "containers", [containers.rebuilt()], 0)
        containers.add_and_delete()
        self.figure("stored images lost", "images", [images.lost_images()], 0)
        self.figure("tasks of stored images replaced", "tasks", [images.replaced_tasks()], 0)
        images.prune_and_restart()
        self._check_volumes(volumes)
        self._start_old_manager(self._managers[-1])
        self._start_old_worker(self._workers[-1])

    def _check_volumes(self, volumes: Volumes) -> None:
        self.figure("tasks with volumes replaced", "tasks", [volumes.replaced_tasks()], 0)
        self.figure("slots off their volume", "slots", [volumes.moved_by_upgrade()], 0)
        self.figure("slots off their volume with new tasks", "slots", [volumes.moved_by_new_tasks()], 0)
        self.figure("slots off their volume in new services", "slots", [volumes.moved_by_new_services()], 0)

    def _replace_all(self, streams: Streams, interval: Interval, containers: AttachedContainers) -> None:
        """Upgrade each node, managers first, and rotate all keys after each one."""
        rotations = Rotations(self._swarm, self._workload.scope_ids(), streams.note)
        for host in (*self._managers, *self._workers):
            if host is self._workers[0]:
                self._make_late_network()
            if self._version() >= CURRENT:
                raise ExperimentError(f"the cluster version rose before {host.name} was upgraded")
            streams.note(f"{host.name} is replaced")
            begun = time.monotonic()
            self._replace(host)
            self._replaced_s.append(time.monotonic() - begun)
            if host is self._workers[-1]:
                eventually(lambda: self._version() == CURRENT, "the cluster version rises", _TIMEOUT_S)
            interval.rotations += rotations.run(len(NETWORKS))
            containers.check()
            print(f"{host.name}: replaced, and all keys rotated", file=sys.stderr, flush=True)

    def _version(self) -> int:
        cluster: types.Cluster = self._swarm.call("GetCluster", control.GetClusterRequest()).cluster
        return cluster.cluster_version

    def _replace(self, host: Host) -> None:
        self._lab.stop(host.name)
        self._lab.start(host.name)
        eventually(self._swarm.all_managers_reachable, "all managers are reachable")
        eventually(self._swarm.all_workers_ready, "all workers are ready")

    def _make_late_network(self) -> None:
        self._swarm.create_network(_LATE)
        self._swarm.create_service(_LATE, _LATE)
        eventually(lambda: len(self._swarm.running(_LATE)) == len(self._workers), "the late service runs")

    def _pid(self, host: Host) -> str:
        return (self._lab.folder / "pids" / host.name).read_text().strip()

    def _old_daemons(self) -> list[str]:
        commands = {
            host.name: Path("/proc", self._pid(host), "cmdline").read_text()
            for host in (*self._managers, *self._workers)
        }
        return [name for name, command in commands.items() if str(self._old_bin) in command]

    def _weak_epochs(self) -> int:
        """Count the epochs in use that have common keys, for all nodes or for some."""
        epochs = (epoch for scope in self._swarm.keys().values() for epoch in scope.epochs)
        return sum(
            epoch.derivation != types.KEY_DERIVATION_PAIRS or bool(epoch.unpaired)
            for epoch in epochs
            if epoch.role == types.EPOCH_ROLE_CURRENT
        )

    def _start_old_manager(self, host: Host) -> None:
        """Check that the old release refuses the upgraded state directory and leaves it unchanged."""
        stamp = HOSTS / host.name / "state/manager" / RELEASE_FILE
        self._lab.stop(host.name)
        before = stamp.read_text()
        old = self._lab.run(host.name, [str(self._old_bin / "swarmnet-manager")])
        print(old.stderr, file=sys.stderr)
        not_refused = old.returncode == 0 or "cannot read" not in old.stderr or stamp.read_text() != before
        self.figure("downgrades not refused", "daemons", [int(not_refused)], 0)
        self._lab.start(host.name)
        eventually(self._swarm.all_managers_reachable, "the manager is back")

    def _start_old_worker(self, host: Host) -> None:
        """Check that the managers refuse a worker of the old release, and accept it once it is upgraded."""
        self._lab.stop(host.name)
        files = [str(self._old_bin / "swarmnet-worker"), str(self._lab.logs / "downgraded.log")]
        old = self._lab.run(host.name, ["sh", "-c", _UNTIL_REFUSED, "sh", *files], timeout_s=_TIMEOUT_S)
        print(old.stdout, file=sys.stderr)
        self.figure("downgraded workers not refused", "daemons", [int(old.returncode != 0)], 0)
        self._lab.start(host.name)
        eventually(self._swarm.all_workers_ready, "the worker is back")


def main() -> int:
    with tempfile.TemporaryDirectory() as folder:
        upgrade = Upgrade(Lab.load(), Path(sys.argv[1]), Path(folder))
        try:
            upgrade.run()
        except ExperimentError as error:
            print(f"aborted: {error}", file=sys.stderr)
            return 1
    return 0 if upgrade.ok else 1


if __name__ == "__main__":
    sys.exit(main())
