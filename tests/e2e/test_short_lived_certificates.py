"""Certificates that last seconds: daemons renew them repeatedly, or restart after they have expired."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import pytest
from cryptography import x509
from tests.e2e.sites import Host, Site, eventually, new_site
from tests.e2e.test_certificates import RECONNECTS

SHORTEST_LIFE_S: Final = 20
STARTS: Final = 10
"""The minimum certificate lifetime in daemon start-up times, since a slow machine also renews slowly."""
RENEWALS: Final = 2


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with new_site(tmp_path) as made:
        made.manager = "tests.e2e.short_lived"
        try:
            yield made
        finally:
            for host in made.hosts:
                if host.kind == "worker":
                    host.swarmnet("swarm", "leave")  # or its tasks would keep running


def log_lines(host: Host, since: int = 0) -> list[str]:
    return (host.folder / "log").read_bytes()[since:].decode().splitlines()


def renewals(host: Host) -> int:
    return sum('event="certificate renewed"' in line for line in log_lines(host))


def tasks(manager: Host) -> set[str]:
    listed = manager.ok("service", "ps", "web", "--format", "{{.ID}} {{.CurrentState}}")
    return {line.split()[0] for line in listed.splitlines() if " Running" in line}


def task_processes() -> set[str]:
    """Return the PID and start time of every task."""
    listing = ["ps", "-C", "sleep", "-o", "pid=,lstart=,args="]
    process = subprocess.run(listing, check=True, capture_output=True, text=True)
    return {line for line in process.stdout.splitlines() if line.endswith("sleep 7654321")}


@pytest.mark.timeout(900)
def test_certificates_are_renewed_in_time_without_breaking_streams(site: Site) -> None:
    began_s = time.monotonic()
    first = site.host("manager")
    lifetime_s = max(SHORTEST_LIFE_S, round(STARTS * (time.monotonic() - began_s)))
    first.ok("swarm", "init", "--cert-expiry", f"{lifetime_s}s")
    managers = [first, site.joined("manager", first), site.joined("manager", first)]
    worker = site.joined("worker", managers[1])
    first.ok("service", "create", "-q", "--name", "web", "--replicas", "2", "host", "sleep", "7654321")
    running, processes = tasks(first), task_processes()
    assert len(running) == 2
    assert len(processes) == 2
    daemons = [*managers, worker]
    offset = {host.address: len((host.folder / "log").read_bytes()) for host in daemons}
    presented: set[int] = set()

    def renewed_often() -> bool:
        if renewals(first) > len(presented):  # each check starts a process
            presented.add(_serial(first))
        return min(len(presented), *map(renewals, daemons)) >= RENEWALS

    eventually(renewed_often, timeout_s=5 * lifetime_s)
    for host in daemons:
        lines = log_lines(host, offset[host.address])
        broken = [line for line in lines if any(f'event="{each}"' in line for each in RECONNECTS)]
        assert broken == [], host.address
        assert not [line for line in lines if "cannot renew or report" in line]
    assert (tasks(first), task_processes()) == (running, processes)
    listed = json.loads(first.ok("node", "inspect", *first.ok("node", "ls", "-q").split()))
    assert [each["Status"]["State"] for each in listed] == ["ready"] * 4

    _check_restart_after_expiry(worker, managers[2])


def _serial(manager: Host) -> int:
    """Return the serial number of the certificate that the manager presents on its bootstrap port."""
    script = f"import ssl; print(ssl.get_server_certificate(({manager.address!r}, 2378)))"
    shown = subprocess.run(
        manager.site.inside([sys.executable, "-c", script]), capture_output=True, text=True, check=True
    )
    return x509.load_pem_x509_certificate(shown.stdout.encode()).serial_number


def _check_restart_after_expiry(worker: Host, manager: Host) -> None:
    """Check that after expiry a worker renews and keeps its ID, and a manager reissues its certificate."""
    offset = len((manager.folder / "log").read_bytes())
    nodes = set(manager.ok("node", "ls", "-q").split())
    for host in (worker, manager):
        host.kill()
    before = renewals(worker)
    for host in (worker, manager):
        _wait_until_expired(host)
        host.start()
    first = manager.site.hosts[0]
    eventually(lambda: renewals(worker) > before)
    eventually(lambda: first.ok("node", "ls", "--format", "{{.Status}}").split() == ["Ready"] * 4)
    assert set(first.ok("node", "ls", "-q").split()) == nodes
    assert any("certificate reissued from the local state" in line for line in log_lines(manager, offset))
    eventually(
        lambda: manager.ok("node", "ls", "--format", "{{.ManagerStatus}}").split().count("Reachable") == 2
    )


def _wait_until_expired(host: Host) -> None:
    pem = (host.folder / "state" / "certificates" / "node.pem").read_bytes()
    end = x509.load_pem_x509_certificate(pem).not_valid_after_utc
    while (left := (end - datetime.now(UTC)).total_seconds()) > -1:
        time.sleep(max(left, 0) + 1)
