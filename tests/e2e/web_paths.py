"""A web service on every worker, and every path to and from it. The host `client` serves port 9000."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from subprocess import CompletedProcess
from typing import Any, Final

from tests.e2e.labs import Swarm, address
from tests.support.waiting import eventually

_FETCH: Final = """
fetched() { error=$(timeout 20 busybox wget -q -O /dev/null "$@" 2>&1); }
fetched "$@" || for url; do fetched "$url" || echo "$url $error"; done
"""
"""Fetch all URLs in one process, as processes start slowly in the ESP kernel. On failure, retry each alone.
"""


def serve(swarm: Swarm, *, encrypted: bool) -> None:
    option = f"--opt encrypted={str(encrypted).lower()}"
    swarm.ask(f"network create --ingress {option} edge")
    swarm.ask(f"network create {option} net")
    ports = "-p 8080:80 -p published=8081,target=80,mode=host"
    serve = "host python3 -m http.server 80 --directory /usr/share/zoneinfo/Arctic"
    swarm.ask(f"service create -q --name web --mode global --network net {ports} {serve}")


def wait_for_all_paths(swarm: Swarm) -> None:
    failures: list[str] = []

    def none_fails() -> bool:
        failures[:] = failed_paths(swarm)
        return not failures

    with suppress(AssertionError):
        eventually(none_fails, "all paths work")
    assert failures == []


def failed_paths(swarm: Swarm) -> list[str]:
    """Try every path to and from the service, and return those that fail."""
    tasks = swarm.running_tasks("web")
    own = {host.name: f"http://{host.address}" for host in swarm.lab.of_kind("worker")}
    assert {task["Node"] for task in tasks} == set(own)
    published = [f"{url}:{port}/" for url in own.values() for port in (8080, 8081)]
    outside = f"http://{swarm.lab.host('client').address}:9000/"
    failures = failed_fetches(swarm.lab.run, "client", published)
    for task in tasks:
        here = task["Node"]
        failures += failed_fetches(swarm.lab.run, here, ["http://127.0.0.1:8080/", f"{own[here]}:8080/"])
        urls = [f"http://{address(each)}/" for each in tasks if each is not task]
        urls += ["http://web/", "http://tasks.web/", outside, f"{own[here]}:8080/", f"{own[here]}:8081/"]
        failures += failed_fetches(swarm.as_task, task, urls)
    return failures


def failed_fetches(run: Callable[..., CompletedProcess[str]], where: Any, urls: Sequence[str]) -> list[str]:
    name = where if isinstance(where, str) else where["Name"]
    done = run(where, ["sh", "-c", _FETCH, "sh", *urls])
    assert done.returncode == 0, done.stderr
    return [f"{name}: {line}" for line in done.stdout.splitlines()]
