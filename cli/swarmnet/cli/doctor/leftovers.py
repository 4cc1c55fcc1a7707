"""Tasks and containers that releases before 0.8.0 started, and that workers no longer fully support."""

import fcntl
import json
import re
import shlex
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.doctor.findings import Finding
from swarmnet.core.errors import NotFound
from swarmnet.core.network.datapath.desired import sandbox_name
from swarmnet.core.orchestrator.attached import is_holder


def on_host(run_dir: Path, state_dir: Path) -> Iterator[Finding]:
    """Yield a finding for each such service and container of this host's worker."""
    for name in sorted(set(_services(state_dir / "worker" / "tasks"))):
        fix = f"On a manager: `swarmnet service update --force {shlex.quote(name)}`"
        yield _finding(f"tasks of service {name}", fix)
    for name in sorted(set(_containers(run_dir))):
        yield _finding(f"the interfaces of container {name}", "Stop that container, and start it again.")


def in_swarm(manager: Manager, nodes: Iterable[control.NodeView]) -> Iterator[Finding]:
    """Yield a finding for each container that shares the network namespace of a holder."""
    hosts = {e.node.meta.id: e.node.hostname for e in nodes if e.node.capabilities.docker_driver}
    with suppress(NotFound):  # one of them was just removed
        tasks = manager.ListTasks(control.ListTasksRequest(nodes=hosts)).tasks if hosts else ()
        for task in filter(is_holder, tasks):
            yield _finding(
                f"the network of container {task.spec.hostname or task.meta.id} on {hosts[task.node_id]}",
                "Create the container again with `--network`, and remove its holder there: "
                f"`docker rm -f $(docker ps -qf label=swarmnet.task={task.meta.id})`.",
            )


def _finding(what: str, fix: str) -> Finding:
    return Finding("leftovers", f"a release before 0.8.0 created {what}", "warning", fix)


def _services(tasks: Path) -> Iterator[str]:
    for folder in tasks.glob("*"):
        with suppress(OSError):  # the task was just removed
            spec = (folder / "spec").read_bytes()
            name = re.search(rb"SWARMNET_TASK_NAME=([\w.-]+)\.", spec)
            if name and b"9:accounted" not in spec and _is_running(folder):
                yield name[1].decode()


def _is_running(task: Path) -> bool:
    with (task / "lock").open("rb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _containers(run_dir: Path) -> Iterator[str]:
    for file in run_dir.glob("containers/*.lease"):
        with suppress(OSError, ValueError, TypeError, LookupError):  # the container is not connected
            lease = json.loads(file.read_bytes())
            if (run_dir / "netns" / f"{sandbox_name(lease['mount'][2])}.lent").read_text() != "[]":
                yield (*lease["names"], lease["key"][1])[0]
