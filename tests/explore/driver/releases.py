"""A lab that starts on the previous release (docs/upgrade.md)."""

import json
import threading
from pathlib import Path
from typing import Final

from bench.previous_release import install_release
from tests.explore.driver import waits
from tests.explore.driver.swarm import Swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.lab import cluster
from swarmnet.cli.lab.daemons import Daemon
from swarmnet.core.compat.version import CURRENT

PREVIOUS: Final = "0.8.0"
_PATH_FILE: Final = "previous-release"
_INSTALLING: Final = threading.Lock()


def install(logs: Path) -> None:
    """Install the release before the lab starts, which has no access to a package index."""
    with _INSTALLING:
        (logs / _PATH_FILE).write_text(str(install_release(PREVIOUS).parent))


def form_swarm(swarm: Swarm) -> None:
    """Replace the lab's idle daemons with the release's, and join them."""
    lab, daemons = swarm.lab, sorted(swarm.model.outdated)
    for host, kind in daemons:
        lab.kill(host, daemon=kind)
        swarm.erase_state(host, kind)
        daemon = Daemon.on(lab, host, kind)
        argv, environment = json.loads(daemon.last_start.read_text())
        environment["PATH"] = f"{(lab.logs / _PATH_FILE).read_text()}:{environment['PATH']}"
        daemon.last_start.write_text(json.dumps([argv, environment]))
        daemon.start_as_before()
    cluster.form(lab, daemons, join=True, with_worker=swarm.model.setup.managers == 1, report=lambda _: None)


def wrong_version(swarm: Swarm) -> list[str]:
    """Describe a cluster version that has risen before the last daemon's upgrade, or not after it."""
    version, old = (
        swarm.api.GetCluster(control.GetClusterRequest()).cluster.cluster_version,
        swarm.model.outdated,
    )
    is_right = (version < CURRENT) == bool(old)
    return [] if is_right else [f"the cluster version is {version} with {len(old)} old daemons"]


def await_versions(swarm: Swarm) -> None:
    waits.until_none(swarm, "version_follows_the_oldest_node", lambda: wrong_version(swarm))
