"""Workers on hosts as they are: beside Docker, Kubernetes, firewalls that deny, strongSwan and Tailscale.

Each worker has another of them, so every way between two kinds of hosts is taken.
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
from tests.e2e.labs import Swarm, address, eventually, running

from swarmnet.cli.lab.profiles import PROFILES

_FETCH: Final = """
fetched() { said=$(timeout 20 busybox wget -q -O /dev/null "$@" 2>&1); }
fetched "$@" || for url; do fetched "$url" || echo "$url $said"; done
"""
"""All at once by one process, which in the ESP kernel takes long to start; after a failure one by one."""


@contextmanager
def swarm_beside(profiles: Sequence[str], logs: Path) -> Iterator[Swarm]:
    """One worker on a host of each."""
    likes = [part for number, each in enumerate(profiles, 1) for part in ("--like", f"w{number}={each}")]
    sizes = ["--managers", "1", "--workers", str(len(profiles)), "--host", "client"]
    with running(logs, *sizes, *likes) as lab:
        lab.run("client", ["sh", "-c", "python3 -m http.server 9000 >/dev/null 2>&1 &"])
        yield Swarm(lab)


def test_plain_networks_work_beside_others(tmp_path: Path) -> None:
    """At once, and when each worker has looked again at what is its own in the kernel."""
    with swarm_beside(tuple(PROFILES), tmp_path) as swarm:
        _serve(swarm, encrypted=False)
        _wait_for_all_ways(swarm)
        looked_again = datetime.now(UTC) + timedelta(seconds=35)
        assert swarm.ask(f"events --filter event=repair --until {looked_again:%Y-%m-%dT%H:%M:%SZ}") == ""
        assert _failures(swarm) == []


@pytest.mark.kernel
@pytest.mark.timeout(600)
def test_encrypted_networks_work_beside_others(tmp_path: Path) -> None:
    """A worker looks again once policies are flushed: it puts them back, and finds all else in place."""
    with swarm_beside(tuple(PROFILES), tmp_path) as swarm:
        _serve(swarm, encrypted=True)
        _wait_for_all_ways(swarm)
        workers = [host.name for host in swarm.lab.of_kind("worker")]
        for worker in workers:
            assert swarm.lab.run(worker, ["ip", "xfrm", "policy", "flush"]).returncode == 0
        assert _failures(swarm) == []
        eventually(lambda: len(_repairs(swarm)) >= 2 * len(workers), "each has mended both networks")
        repairs = _repairs(swarm)
        assert len(repairs) == 2 * len(workers), repairs
        assert [each for each in repairs if not re.fullmatch(r"policy reinstalled: \d+", each)] == []


def _repairs(swarm: Swarm) -> list[str]:
    """What workers have mended since the lab began."""
    events = swarm.ask("events --since 1h --until 0s --filter event=repair --format json").splitlines()
    return [json.loads(each)["Actor"]["Attributes"]["reason"] for each in events]


def _serve(swarm: Swarm, *, encrypted: bool) -> None:
    option = f"--opt encrypted={str(encrypted).lower()}"
    swarm.ask(f"network create --ingress {option} edge")
    swarm.ask(f"network create {option} net")
    ports = "-p 8080:80 -p published=8081,target=80,mode=host"
    serve = "host python3 -m http.server 80 --directory /usr/share/zoneinfo/Arctic"
    swarm.ask(f"service create -q --name web --mode global --network net {ports} {serve}")


def _wait_for_all_ways(swarm: Swarm) -> None:
    failures: list[str] = []

    def none_fails() -> bool:
        failures[:] = _failures(swarm)
        return not failures

    with suppress(AssertionError):
        eventually(none_fails, "all ways work")
    assert failures == []


def _failures(swarm: Swarm) -> list[str]:
    """Of all ways that there are, those that do not work."""
    tasks = swarm.running_tasks("web")
    own = {host.name: f"http://{host.address}" for host in swarm.lab.of_kind("worker")}
    assert {task["Node"] for task in tasks} == set(own)
    published = [f"{url}:{port}/" for url in own.values() for port in (8080, 8081)]
    outside = f"http://{swarm.lab.host('client').address}:9000/"
    failures = _not_fetched(swarm.lab.run, "client", published)
    for task in tasks:
        here = task["Node"]
        failures += _not_fetched(swarm.lab.run, here, ["http://127.0.0.1:8080/", f"{own[here]}:8080/"])
        ways = [f"http://{address(each)}/" for each in tasks if each is not task]
        ways += ["http://web/", "http://tasks.web/", outside, f"{own[here]}:8080/", f"{own[here]}:8081/"]
        failures += _not_fetched(swarm.as_task, task, ways)
    return failures


def _not_fetched(run: Callable[..., CompletedProcess[str]], where: Any, urls: Sequence[str]) -> list[str]:
    name = where if isinstance(where, str) else where["Name"]
    done = run(where, ["sh", "-c", _FETCH, "sh", *urls])
    assert done.returncode == 0, done.stderr
    return [f"{name}: {line}" for line in done.stdout.splitlines()]
