"""Tests of tasks that run on images from the worker's store."""

import os
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.support.waiting import until
from tests.unit.image_layouts import Layer, Layout, file, folder, link
from tests.unit.worker.orchestrator.process.test_executor import TASK, Bench, bench, mini, namespace

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.image_names import HOST
from swarmnet.worker.orchestrator import executors
from swarmnet.worker.orchestrator.executors import Executors
from swarmnet.worker.orchestrator.host_health import HostHealth
from swarmnet.worker.orchestrator.images.images import HOST_IMAGE, ImageStore
from swarmnet.worker.orchestrator.process.launch_fields import Volumes, spec_fields
from swarmnet.worker.orchestrator.task_spec import TaskSpec

pytestmark = pytest.mark.root

__all__ = ["bench", "mini", "namespace"]

_NET_BIND_SERVICE = 1 << 10
_MAY_BIND = b"\x01\x00\x00\x02" + _NET_BIND_SERVICE.to_bytes(4, "little") + bytes(12)


def _layer(root: Path) -> Layer:
    """Return a layer with all files under `root`, giving `sh` the file capability NET_BIND_SERVICE."""
    entries = []
    for path in sorted(root.rglob("*")):
        name = str(path.relative_to(root))
        entries.append(folder(name) if path.is_dir() else file(name, path.read_bytes(), path.stat().st_mode))
        if path.name == "sh":
            entries[-1][0].pax_headers = {"SCHILY.xattr.security.capability": _MAY_BIND.decode()}
    return entries


async def test_image_sets_user_file_capabilities_and_stop_signal(bench: Bench, mini: Path) -> None:
    layout = Layout(bench.state_dir / "store/web")
    names = [file("etc/passwd", b"web:x:1000:50::/:\n"), file("etc/group", b"audio:x:7:web\n")]
    script = "while read -r name value; do case $name in Uid:|Groups:|CapEff:) echo $value;; esac; done"
    script += " </proc/self/status; trap 'echo bye; exit 0' USR1; echo up; while :; do :; done"
    config = {"User": "web", "StopSignal": "SIGUSR1", "Cmd": ["sh", "-c", script]}
    layout.finish(layout.layer(_layer(mini)), layout.layer(names), config=config)
    bench.start(image="web", cap_add=["SETUID"])
    await bench.reached(types.TASK_STATE_RUNNING)
    await until(lambda: bench.log().endswith("up\n"))
    bench.executor.stop(TASK)
    await bench.reached(types.TASK_STATE_SHUTDOWN)
    assert bench.log().splitlines() == [
        "1000 1000 1000 1000",
        "7 50",
        f"{_NET_BIND_SERVICE:016x}",
        "up",
        "bye",
    ]


async def test_service_overrides_parts_of_the_images_health_check(bench: Bench, mini: Path) -> None:
    """As in docker, settings that the service leaves unset come from the image."""
    layout = Layout(bench.state_dir / "store/web")
    check = {"Test": ["CMD", "sh", "-c", "echo ill; exit 1"], "Interval": 10**8, "Retries": 1}
    config = {"Cmd": ["sh", "-c", "while :; do :; done"], "Healthcheck": check}
    layout.finish(layout.layer(_layer(mini)), config=config)
    bench.start(image="web")
    assert (await bench.reached(types.TASK_STATE_FAILED)).message == "unhealthy: ill"

    own = ImageStore(bench.state_dir / "store", bench.state_dir / "images")
    image = await own.prepare("web", "another")
    override = types.HealthCheck(retries=7)
    override.timeout.FromMilliseconds(2500)
    fields = spec_fields(types.ServiceSpec(health=override), (), Volumes(mini, mini, HOST_IMAGE), image)
    assert [value for name, value in fields if name == "check"] == ["sh", "-c", "echo ill; exit 1"]
    assert [value for name, value in fields if name == "check_times_s"] == ["0.1", "2.5", "0.0", "5.0"]
    assert ("check_retries", "7") in fields
    off = types.ServiceSpec(health=types.HealthCheck(test=["NONE"]))
    assert not [
        name for name, _ in spec_fields(off, (), Volumes(mini, mini, HOST_IMAGE), image) if "check" in name
    ]


@pytest.mark.parametrize(
    ("script", "has_sh"),
    [('test "$SHELL_NAME" = own', True), ('test -z "$SHELL_NAME"', True), ("exit 0", False)],
)
async def test_check_in_shell_form_passes_with_sh_or_with_the_images_shell(
    bench: Bench, mini: Path, script: str, has_sh: bool
) -> None:
    sh = str(shutil.which("sh"))
    (mini / sh[1:]).rename(mini / "own-sh")
    shells = [file("wrapper", b'#!/own-sh\nSHELL_NAME=own exec /own-sh "$@"', 0o755)]
    shells += [link("bin/sh", "/own-sh")] * has_sh
    check = {"Test": ["CMD-SHELL", script], "Interval": 10**7, "Retries": 1}
    config = {"Cmd": ["/own-sh", "-c", "kill -STOP $$"], "Healthcheck": check, "Shell": ["/wrapper", "-c"]}
    layout = Layout(bench.state_dir / "store/web")
    layout.finish(layout.layer(_layer(mini)), layout.layer(shells), config=config)
    bench.start(image="web", grace_s=0)
    await bench.reached(types.TASK_STATE_RUNNING)


async def test_new_volume_keeps_links_without_looking_at_the_host(
    bench: Bench, mini: Path, tmp_path: Path
) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")  # as the worker's own /dev/stderr may be
    (logs := mini / "logs").mkdir()
    (logs / "error.log").symlink_to(pipe)
    (logs / "first").write_text("x")
    (logs / "second").hardlink_to(logs / "first")
    script = "test -L /logs/error.log && test /logs/first -ef /logs/second"
    bench.start("sh", "-c", script, image="mini", mounts=[types.Mount(source="logs", target="/logs")])
    await bench.reached(types.TASK_STATE_COMPLETE)


async def test_concurrent_first_tasks_of_an_image_all_run(bench: Bench, mini: Path) -> None:
    layout = Layout(bench.state_dir / "store/web")
    layout.finish(layout.layer(_layer(mini)), config={"Cmd": ["sh", "-c", "kill -STOP $$"]})
    ids = [f"task{number}" for number in range(6)]
    for task_id in ids:
        spec = TaskSpec(task_id, task_id, task_id, "web", "web", (), (), 0, bench.namespace)
        bench.executor.start(spec)
    running = dict.fromkeys(ids, types.TASK_STATE_RUNNING)
    states = bench.executor.statuses
    await bench.until(lambda: all(each.state > types.TASK_STATE_PREPARING for each in states().values()))
    assert {each: status.state for each, status in states().items()} == running
    assert len(os.listdir(bench.state_dir / "images")) == 1


async def test_store_changes_are_noticed_while_running(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executors, "_SCAN_S", 0.01)
    monkeypatch.setattr(executors, "_SWEEP_S", 0.01)
    store, unpacked = bench.state_dir / "store", bench.state_dir / "images"
    both = Executors(
        bench.backend,
        ImageStore(store, unpacked),
        bench.state_dir,
        bench.changes.set,
        None,
        health=HostHealth(),
    )
    await both.adopt()
    assert both.images == (HOST,)
    layout = Layout(store / ".web")
    layout.finish(layout.layer([file("a")]))
    layout.path.rename(store / "web")
    await bench.until(lambda: both.images == (HOST, "web"))
    (unpacked / "left").mkdir(parents=True)
    await until(lambda: not os.listdir(unpacked))
    (store / "web").rename(store / ".web")
    await bench.until(lambda: both.images == (HOST,))
    await both.close()


async def test_restarted_worker_lists_its_images_before_the_store_answers(bench, monkeypatch):
    store = ImageStore(bench.state_dir / "store", bench.state_dir / "images")
    for scan in (Mock(return_value=(HOST, "web")), Mock(side_effect=OSError("not mounted yet"))):
        monkeypatch.setattr(store, "names", scan)
        both = Executors(bench.backend, store, bench.state_dir, bench.changes.set, None, health=HostHealth())
        await both.adopt()
        await both.close()
        assert both.images == (HOST, "web")
