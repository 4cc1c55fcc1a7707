"""Images that an earlier release loaded and pulled, and their tasks, which must live through the upgrade."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

from tests.e2e import labs
from tests.faults.hitless.swarm import ExperimentError, eventually
from tests.support.registries import Storage, busybox, serving
from tests.unit.image_layouts import Layout, file, packed

from swarmnet.lab import Lab

_REGISTRY: Final = "127.0.0.1:5000"
_HOST: Final = "w1"
_TIMEOUT_S: Final = 120.0


class StoredImages:
    """Services on one worker, each with an image whose file /name holds the service's name.

    `loaded` and `pulled` keep running, `idle` has no task during the upgrade, and `removed` leaves only its
    image. The registry is emptied before the upgrade starts.
    """

    def __init__(self, lab: Lab, folder: Path) -> None:
        self._swarm = labs.Swarm(lab)
        layout = Layout(folder / "loaded")
        layout.finish(layout.layer(busybox()), layout.layer([file("name", b"loaded")]))
        self._swarm.ask(f"image load --node {_HOST} {layout.path}")
        self._create("loaded", "loaded")
        with serving(folder, _REGISTRY, partial(lab.popen, _HOST)):
            for name in ("pulled", "idle", "removed"):
                storage = Storage(folder, name)
                image = storage.image(packed(busybox()), packed([file("name", name.encode())]))
                self._create(name, f"{_REGISTRY}/{name}@{image['digest']}")
            storage.path(image["digest"]).parents[2].rename(folder / "withdrawn")  # all its blobs
        self._swarm.ask("service scale -d idle=0")
        self._swarm.ask("service rm removed")
        self._tasks = {name: self._task_ids(name) for name in ("loaded", "pulled")}
        self._images = self._listed()

    def lost_images(self) -> int:
        return len(self._images - self._listed())

    def replaced_tasks(self) -> int:
        return sum(self._task_ids(name) != ids for name, ids in self._tasks.items())

    def prune_and_restart(self) -> None:
        """Raise ExperimentError unless only the unused image is pruned, and the others serve all tasks."""
        self._swarm.ask("image prune")
        pruned = [name.partition("@")[0] for name, _ in self._images - self._listed()]
        if pruned != [f"{_REGISTRY}/removed"]:
            raise ExperimentError(f"image prune removed {pruned} of {sorted(self._images)}")
        for name in self._tasks:
            self._check_files(name)
        for name in (*self._tasks, "idle"):
            self._swarm.ask(f"service update -d --force --replicas 1 {name}")
            self._await_task(name, self._tasks.get(name, set()))
            self._check_files(name)

    def _create(self, name: str, image: str) -> None:
        options = f"--name {name} --constraint node.hostname=={_HOST}"
        self._swarm.ask(f"service create -d {options} {image} busybox sleep 9999")
        self._await_task(name, set())

    def _await_task(self, name: str, old: set[str]) -> None:
        eventually(lambda: self._task_ids(name) - old, f"a new task of {name} runs", _TIMEOUT_S)

    def _check_files(self, name: str) -> None:
        if (found := self._swarm.ask(f"exec {name}.1 busybox cat /name")) != name:
            raise ExperimentError(f"the task of {name} has the files of {found!r}")

    def _task_ids(self, name: str) -> set[str]:
        return {row["ID"] for row in self._swarm.running_tasks(name)}

    def _listed(self) -> set[tuple[str, str]]:
        """Return the stored images. `image ls` only warns if a slow worker does not answer in time."""
        rows: list[Mapping[str, str]] = []

        def is_answered() -> bool:
            rows[:] = self._swarm.rows("image ls")
            return any(row["Name"].startswith("loaded") for row in rows)

        eventually(is_answered, f"{_HOST} lists its images", _TIMEOUT_S)
        return {(row["Name"], row["ID"]) for row in rows}
