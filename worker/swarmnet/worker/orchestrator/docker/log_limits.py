"""The size limit of a container's log. A Docker engine does not report what its rotation has deleted."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarmnet.core.text.quantities import size_bytes
from swarmnet.worker.orchestrator.docker.client import Engine, untyped
from swarmnet.worker.system.threads import Threads

_DEFAULTS: Final = ("20m", "5")
"""The max-size and max-file of the driver `local`, and of the cache through which other drivers are read."""
_FILES: Final = {"json-file": "{id}-json.log", "local": "local-logs/container.log"}
_CACHE_FILE: Final = "container-cached.log"


@dataclass(frozen=True, slots=True)
class LogLimit:
    """A log's rotation. `path` is that of its current file, relative to the engine's data root."""

    file_bytes: int
    files: int
    path: str

    async def may_be_reached(self, engine: Engine) -> bool:
        """Report whether the engine may have deleted a file. It has not while it has fewer than it keeps."""
        if self.files == 1:
            return True
        current = Path((await untyped(engine.system).info()).get("DockerRootDir") or "", self.path)
        try:
            names = await Threads().run(lambda: {each.name for each in current.parent.iterdir()})
        except OSError:  # the worker does not see the engine's files
            return True
        last = f"{current.name}.{self.files - 1}"
        return bool(names & {last, f"{last}.gz"})


async def read_limit(engine: Engine, container: str) -> LogLimit | None:
    """Return a container's limit, which may be the engine's default, or None if its log is kept whole."""
    found = await untyped(engine.containers.container(container)).show()
    config = found.get("HostConfig", {}).get("LogConfig", {})
    driver, options = config.get("Type") or "json-file", config.get("Config") or {}
    prefix = "" if driver in _FILES else "cache-"
    size, files = ("", "1") if driver == "json-file" else _DEFAULTS
    file_bytes = size_bytes(options.get(f"{prefix}max-size", size), base=1000)
    if not file_bytes or driver == "journald":  # the journal has limits of its own, which nobody reports
        return None
    name = _FILES.get(driver, _CACHE_FILE).format(id=found["Id"])
    return LogLimit(
        file_bytes, int(options.get(f"{prefix}max-file", files)), f"containers/{found['Id']}/{name}"
    )
