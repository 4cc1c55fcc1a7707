"""Workers on hosts that also run Docker, Kubernetes, a default-deny firewall, strongSwan or Tailscale.

Each worker has a different host profile, so the tests cover traffic between every pair of profiles.
"""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from tests.e2e.labs import Swarm
from tests.e2e.web_paths import failed_paths, serve, wait_for_all_paths
from tests.support.waiting import eventually

from swarmnet.cli.lab.profiles import PROFILES
from swarmnet.lab import running


@contextmanager
def swarm_with_profiles(profiles: Sequence[str], logs: Path) -> Iterator[Swarm]:
    """Yield a swarm with one worker for each host profile."""
    likes = [f"w{number}={each}" for number, each in enumerate(profiles, 1)]
    with running(managers=1, workers=len(profiles), hosts=["client"], like=likes, logs=logs) as lab:
        lab.run("client", ["sh", "-c", "python3 -m http.server 9000 >/dev/null 2>&1 &"])
        yield Swarm(lab)


def test_unencrypted_networks_coexist_with_other_programs(tmp_path: Path) -> None:
    """Traffic flows both immediately and after each worker's periodic check of its kernel state."""
    with swarm_with_profiles(tuple(PROFILES), tmp_path) as swarm:
        serve(swarm, encrypted=False)
        wait_for_all_paths(swarm)
        after_check = datetime.now(UTC) + timedelta(seconds=35)
        assert swarm.ask(f"events --filter event=repair --until {after_check:%Y-%m-%dT%H:%M:%SZ}") == ""
        assert failed_paths(swarm) == []


@pytest.mark.kernel
@pytest.mark.timeout(600)
def test_encrypted_networks_coexist_with_other_programs(tmp_path: Path) -> None:
    """After an XFRM policy flush, each worker reinstalls its policies and needs no other repair."""
    with swarm_with_profiles(tuple(PROFILES), tmp_path) as swarm:
        serve(swarm, encrypted=True)
        wait_for_all_paths(swarm)
        workers = [host.name for host in swarm.lab.of_kind("worker")]
        for worker in workers:
            assert swarm.lab.run(worker, ["ip", "xfrm", "policy", "flush"]).returncode == 0
        assert failed_paths(swarm) == []
        eventually(lambda: len(_repairs(swarm)) >= 2 * len(workers), "workers repair both networks")
        repairs = _repairs(swarm)
        assert len(repairs) == 2 * len(workers), repairs
        assert [each for each in repairs if not re.fullmatch(r"policy reinstalled: \d+", each)] == []


def _repairs(swarm: Swarm) -> list[str]:
    """Return the reason of each repair event since the lab started."""
    events = swarm.ask("events --since 1h --until 0s --filter event=repair --format json").splitlines()
    return [json.loads(each)["Actor"]["Attributes"]["reason"] for each in events]
