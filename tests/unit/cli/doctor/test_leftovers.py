"""`doctor` names what releases before 0.8.0 have left running."""

import os
from pathlib import Path
from unittest.mock import Mock

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.doctor import leftovers
from swarmnet.core.network.datapath.desired import LocalEndpoint, sandbox_name
from swarmnet.core.network.leases import Identity, Key, Lease, Mount, State
from swarmnet.core.orchestrator.attached import HOLDER_IMAGE
from swarmnet.worker.attach.records import Records
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.sandbox.cgroups import ACCOUNTED
from swarmnet.worker.orchestrator.shim import shim


def test_services_with_running_old_tasks_are_named_once(tmp_path: Path) -> None:
    def spec(name: str, *more: tuple[str, str]) -> bytes:
        return shim.encode([("variable", f"SWARMNET_TASK_NAME={name}"), ("variable", "A=b.c"), *more])

    specs = {
        "old": spec("my.web.1"),
        "sibling": spec("my.web.2"),
        "first": b"variable=SWARMNET_TASK_NAME=db.1\0variable=A=b.c\0",
        "current": spec("new.1", (ACCOUNTED, "")),
        "ended": spec("job.1"),
    }
    locks = {}
    for task_id, content in specs.items():
        (task := taskdir.directory(tmp_path / "worker", task_id)).path.mkdir(parents=True)
        (task.path / "spec").write_bytes(content)
        locks[task_id] = task.lock()
    os.close(locks.pop("ended"))
    fixes = [each.fix for each in leftovers.on_host(tmp_path / "run", tmp_path)]
    for each in locks.values():
        os.close(each)
    assert fixes == [f"On a manager: `swarmnet service update --force {each}`" for each in ("db", "my.web")]


async def test_container_with_an_old_lease_is_named(tmp_path: Path) -> None:
    records, endpoint = Records(tmp_path / "containers", tmp_path), LocalEndpoint("n", (), "", b"")
    (tmp_path / "netns").mkdir()
    for name, lent in {"old": '[0, true, true, "eth0"]', "new": "[]", "stopped": ""}.items():
        key, mount = Key("cni", f"id-{name}", "eth0"), Mount("", 1, name, True) if lent else None
        records.save(Lease(key, name, "n", endpoint, Identity((name,)), State.CONNECTED, mount=mount))
        (tmp_path / "netns" / f"{sandbox_name(name)}.lent").write_text(lent)
    await records.close()
    (found,) = leftovers.on_host(tmp_path, tmp_path)
    assert (found.message.rpartition(" ")[2], found.state) == ("old", "warning")


def test_container_in_a_holder_is_named_with_its_host() -> None:
    node = types.Node(meta=types.Meta(id="n"), hostname="w1", capabilities={"docker_driver": True})
    tasks = [
        types.Task(meta=types.Meta(id=id_), node_id="n", spec=types.ServiceSpec(image=image, hostname="box"))
        for id_, image in {"held": HOLDER_IMAGE, "command": "host"}.items()
    ]
    manager = Mock(ListTasks=Mock(return_value=control.ListTasksResponse(tasks=tasks)))
    (found,) = leftovers.in_swarm(manager, [control.NodeView(node=node)])
    assert "box on w1" in found.message
    assert "label=swarmnet.task=held" in found.fix
