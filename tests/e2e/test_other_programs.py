"""Workers on hosts that also run Docker, Kubernetes, a default-deny firewall, strongSwan or Tailscale.

Each worker has a different host profile, so the tests cover traffic between every pair of profiles.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any, Final

import pytest
from tests.e2e.labs import Swarm, address
from tests.waiting import eventually

from swarmnet.cli.lab.profiles import PROFILES
from swarmnet.lab import running

_FETCH: Final = """
fetched() { error=$(timeout 20 busybox wget -q -O /dev/null "$@" 2>&1); }
fetched "$@" || for url; do fetched "$url" || echo "$url $error"; done
"""
"""Fetch all URLs in one process, as processes start slowly in the ESP kernel. On failure, retry each alone.
"""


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
        _serve(swarm, encrypted=False)
        _wait_for_all_paths(swarm)
        after_check = datetime.now(UTC) + timedelta(seconds=35)
        assert swarm.ask(f"events --filter event=repair --until {after_check:%Y-%m-%dT%H:%M:%SZ}") == ""
        assert _failures(swarm) == []


@pytest.mark.kernel
@pytest.mark.timeout(600)
def test_encrypted_networks_coexist_with_other_programs(tmp_path: Path) -> None:
    """After an XFRM policy flush, each worker reinstalls its policies and needs no other repair."""
    with swarm_with_profiles(tuple(PROFILES), tmp_path) as swarm:
        _serve(swarm, encrypted=True)
        _wait_for_all_paths(swarm)
        workers = [host.name for host in swarm.lab.of_kind("worker")]
        for worker in workers:
            assert swarm.lab.run(worker, ["ip", "xfrm", "policy", "flush"]).returncode == 0
        assert _failures(swarm) == []
        eventually(lambda: len(_repairs(swarm)) >= 2 * len(workers), "workers repair both networks")
        repairs = _repairs(swarm)
        assert len(repairs) == 2 * len(workers), repairs
        assert [each for each in repairs if not re.fullmatch(r"policy reinstalled: \d+", each)] == []


def _repairs(swarm: Swarm) -> list[str]:
    """Return the reason of each repair event since the lab started."""
    events = swarm.ask("events --since 1h --until 0s --filter event=repair --format json").splitlines()
    return [json.loads(each)["Actor"]["Attributes"]["reason"] for each in events]


def _serve(swarm: Swarm, *, encrypted: bool) -> None:
    option = f"--opt encrypted={str(encrypted).lower()}"
    swarm.ask(f"network create --ingress {option} edge")
    swarm.ask(f"network create {option} net")
    ports = "-p 8080:80 -p published=8081,target=80,mode=host"
    serve = "host python3 -m http.server 80 --directory /usr/share/zoneinfo/Arctic"
    swarm.ask(f"service create -q --name web --mode global --network net {ports} {serve}")


def _wait_for_all_paths(swarm: Swarm) -> None:
    failures: list[str] = []

    def none_fails() -> bool:
        failures[:] = _failures(swarm)
        return not failures

    with suppress(AssertionError):
        eventually(none_fails, "all paths work")
    assert failures == []


def _failures(swarm: Swarm) -> list[str]:
    """Try every path to and from the service, and return those that fail."""
    tasks = swarm.running_tasks("web")
    own = {host.name: f"http://{host.address}" for host in swarm.lab.of_kind("worker")}
    assert {task["Node"] for task in tasks} == set(own)
    published = [f"{url}:{port}/" for url in own.values() for port in (8080, 8081)]
    outside = f"http://{swarm.lab.host('client').address}:9000/"
    failures = _failed_fetches(swarm.lab.run, "client", published)
    for task in tasks:
        here = task["Node"]
        failures += _failed_fetches(swarm.lab.run, here, ["http://127.0.0.1:8080/", f"{own[here]}:8080/"])
        urls = [f"http://{address(each)}/" for each in tasks if each is not task]
        urls += ["http://web/", "http://tasks.web/", outside, f"{own[here]}:8080/", f"{own[here]}:8081/"]
        failures += _failed_fetches(swarm.as_task, task, urls)
    return failures


def _failed_fetches(run: Callable[..., CompletedProcess[str]], where: Any, urls: Sequence[str]) -> list[str]:
    name = where if isinstance(where, str) else where["Name"]
    done = run(where, ["sh", "-c", _FETCH, "sh", *urls])
    assert done.returncode == 0, done.stderr
    return [f"{name}: {line}" for line in done.stdout.splitlines()]
