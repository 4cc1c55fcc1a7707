"""The view from another host of a store's network, for tests of container runtimes."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.e2e.store_hosts import STORE, Hosts
from tests.support.waiting import eventually


class Client:
    """A process called `client` on h1, attached to `network`."""

    def __init__(self, hosts: Hosts, network: str) -> None:
        self._hosts, self._network = hosts, network
        self._pid, self.address = hosts.process("h1", "client", network)

    def resolve(self, name: str, kind: str = "a") -> list[str]:
        answer = self._run(f"busybox nslookup -type={kind} {name}. 127.0.0.11").partition("Name:")[2]
        return [line.split()[1] for line in answer.splitlines() if line.startswith("Address")]

    def fetch(self, address: str) -> str:
        """Return the file `hostname` from the web server on port 8000, or nothing."""
        host = f"[{address}]" if ":" in address else address
        return self._run(f"timeout 3 busybox wget -qO- http://{host}:8000/hostname").strip()

    def wait_until_served(self, name: str, page: str, kind: str = "a") -> str:
        """Wait until `name` has one address, which serves `page`. Return that address."""
        found: list[str] = []

        def is_served() -> bool:
            found[:] = self.resolve(name, kind)
            return len(found) == 1 and self.fetch(found[0]) == page

        eventually(is_served, f"{name} serves {page}")
        return found[0]

    def wait_until_unknown(self, name: str) -> None:
        eventually(lambda: self.resolve("client") and not self.resolve(name), f"{name} does not resolve")

    def attached(self) -> dict[str, Any]:
        """Return the other endpoints that `network inspect` lists, by name."""
        (document,) = json.loads(self._hosts.ok("h1", "network", "inspect", self._network))
        return {each["Name"]: each for each in document["Containers"].values() if each["Name"] != "client"}

    def _run(self, command: str) -> str:
        return self._hosts.lab.run("h1", command.split(), namespace=f"/proc/{self._pid}/ns/net").stdout


@contextmanager
def store_outage(hosts: Hosts, *workers: str) -> Iterator[None]:
    """Kill the store for the block, and afterwards wait until h1 and `workers` have it again."""
    hosts.kill(STORE)
    try:
        yield
    finally:
        hosts.start_store()
    for host in ("h1", *workers):
        eventually(lambda host=host: hosts.run(host, "network", "ls").returncode == 0, f"{host} has a store")
