"""The directories behind `--store`. A FUSE mount stands for a cluster file system."""

import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests.explore.model.state import DATA_FOLDER, OUTSIDE, Service, Setup

from swarmnet.lab import Lab

_OWN: Final = "/var/lib/swarmnet/directories"
"""A link to the host's own directories. Nothing else of a lab's host is its own and outlasts a boot."""


class Stores:
    def __init__(self, lab: Lab, setup: Setup) -> None:
        self._lab, self._hosts = lab, setup.workers
        self._disk, self._cluster = (lab.run_dir(OUTSIDE) / each for each in ("disk", "cluster"))
        self._disk.mkdir()
        self._cluster.mkdir()

    def link_everywhere(self) -> None:
        """Give each worker its own directories. They are reachable from here even while its host is off."""
        for host in self._hosts:
            (self._disk / host).mkdir()
            script = f"ln -s {self._disk / host} {_OWN}; sync -f {Path(_OWN).parent}"
            self._lab.run(host, ["sh", "-ec", script]).check_returncode()

    def mount_everywhere(self) -> None:
        """Mount the shared storage on all workers, and here for those that boot later."""
        argv = ["bindfs", "-o", "allow_other", str(self._disk), str(self._cluster)]
        for host in self._hosts:
            self._lab.run(host, argv).check_returncode()
        subprocess.run(argv, check=True)

    def mount(self, service: Service) -> dict[str, str]:
        """Return the type and source of a service's store, if it has one."""
        if not service.store:
            return {}
        if service.has_shared_store:
            (self._disk / service.store).mkdir(exist_ok=True)
            return {"type": "volume", "source": service.store}
        for host in (each for each in self._hosts if not (self._disk / each / service.store).exists()):
            (folder := self._disk / host / service.store).mkdir()
            folder.chmod(0o777)  # the tasks are not root
            if service.store.startswith("filled"):
                self.fill(host, service.store, [host])
        return {"type": "bind", "source": f"{_OWN}/{service.store}"}

    def fill(self, host: str, store: str, writers: Iterable[str]) -> None:
        """Put a file into a host's directory, as if these tasks had written there."""
        (file := self._disk / host / store / "writers").write_text("".join(f" {each}" for each in writers))
        file.chmod(0o666)

    def erase(self, host: str, store: str) -> None:
        (self._disk / host / store / "writers").unlink()

    def clear(self) -> None:
        for folder in [each for host in self._hosts for each in (self._disk / host).iterdir()]:
            shutil.rmtree(folder)

    def definition(self, volume: str) -> dict[str, object]:
        """Return a stack file's entry for a volume or a shared store."""
        return {"name": volume} | ({"driver_opts": self._options(volume)} if "shared" in volume else {})

    def options(self, service: Service) -> list[str]:
        """Return the options of `service create` for a service's store."""
        fields = [f"{key}={value}" for key, value in self.mount(service).items()]
        if service.has_shared_store:
            fields += (f"volume-opt={key}={value}" for key, value in self._options(service.store).items())
        return [f"--mount={','.join(fields)},target={DATA_FOLDER}"] * bool(fields)

    def _options(self, store: str) -> dict[str, str]:
        return {"type": "none", "o": "bind", "device": str(self._cluster / store)}
