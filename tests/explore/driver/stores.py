"""The directories behind `--store`. A FUSE mount stands for a cluster file system."""

from __future__ import annotations

import subprocess

from tests.explore.model.state import DATA_FOLDER, OUTSIDE, Service, Setup

from swarmnet.lab import Lab


class Stores:
    def __init__(self, lab: Lab, setup: Setup) -> None:
        self._lab, self._hosts = lab, setup.workers
        self._disk, self._cluster = (lab.run_dir(OUTSIDE) / each for each in ("disk", "cluster"))
        self._disk.mkdir()
        self._cluster.mkdir()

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
        (folder := self._disk / service.store).mkdir(exist_ok=True)
        if service.has_shared_store:
            return {"type": "volume", "source": service.store}
        return {"type": "bind", "source": str(folder)}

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
