"""Containers of cnitool and Podman on a network of a cluster store, through restarts and outages."""

import shutil
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest
from tests.e2e.cni import Box, configure, hide_result_cache, sh
from tests.e2e.store_clients import Client, store_outage
from tests.e2e.store_hosts import STORE, Hosts, running
from tests.runtimes.hosts import Podman
from tests.support.waiting import eventually

pytestmark = pytest.mark.runtimes
_SUBNETS = "--subnet 10.7.0.0/24 --ip-range 10.7.0.128/25 --ipv6 --subnet fd00:7::/64"


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with running(tmp_path) as hosts:
        hosts.ok("h1", "network", "create", *_SUBNETS.split(), "blue")
        configure(hosts.lab, "blue")
        hide_result_cache(hosts.lab, "h1", "h2")
        yield hosts


@pytest.fixture
def client(hosts: Hosts) -> Client:
    return Client(hosts, "blue")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Return a root file system with busybox and a page."""
    (made := tmp_path / "root").mkdir()
    shutil.copy("/bin/busybox", made)
    (made / "hostname").write_text("hello")
    return made


def serve(box: Box, root: Path) -> None:
    sh(box.lab, box.host, f"nsenter --net={box.path} busybox httpd -p 8000 -h {root} >/dev/null 2>&1")


def restart_worker(hosts: Hosts, *, has_store: bool) -> None:
    hosts.lab.kill("h2")
    hosts.start_workers("h2", has_store=has_store)


@pytest.mark.parametrize("has_store", [True, False])
def test_cni_container_survives_its_own_and_the_workers_restart(
    hosts: Hosts, client: Client, root: Path, has_store: bool
) -> None:
    box = Box(hosts.lab, "h2", "site", "blue").add("www")
    serve(box, root)

    def addresses() -> list[str]:
        eventually(lambda: box.resolve("client") == [client.address], "the container resolves the client")
        return [client.wait_until_served(e, "hello", kind) for e in ("site", "www") for kind in ("a", "aaaa")]

    before, links = addresses(), box.links()
    with nullcontext() if has_store else store_outage(hosts, "h2"):
        restart_worker(hosts, has_store=has_store)
        assert (addresses(), box.links()) == (before, links)
        box.delete()
        box.add("www")
        assert addresses() == before
        box.delete()
        restart_worker(hosts, has_store=has_store)
        box.add("www")
        assert addresses() == before
    assert addresses() == before


def test_cni_container_gets_its_address_again_after_a_reboot(
    hosts: Hosts, client: Client, root: Path
) -> None:
    def start() -> str:
        serve(Box(hosts.lab, "h2", "site", "blue").add(), root)
        return client.wait_until_served("site", "hello")

    before = start()
    hosts.lab.shutdown("h2")
    hosts.lab.boot("h2")
    hide_result_cache(hosts.lab, "h2")
    assert Box(hosts.lab, "h2", "other", "blue").add().address != before
    assert start() == before


def test_cni_container_is_renumbered_if_its_address_was_freed_and_given_away(
    hosts: Hosts, client: Client, root: Path
) -> None:
    loser = Box(hosts.lab, "h2", "loser", "blue").add()
    serve(loser, root)
    client.wait_until_served("loser", "hello")
    hosts.lab.partition(["h2"], [STORE])
    eventually(lambda: not client.attached()["loser"]["HostPresent"], "the host is silent")
    hosts.ok("h1", "network", "disconnect", "--force", "blue", "loser")
    winner = Box(hosts.lab, "h1", "winner", "blue", capabilities={"ips": [f"{loser.address}/24"]}).add()
    hosts.lab.heal()

    address = client.wait_until_served("loser", "hello")
    assert address != loser.address
    assert f" {loser.address}/" not in loser.run("ip address").stdout
    eventually(lambda: winner.pings(address), "both containers reach each other")


def test_podman(hosts: Hosts, client: Client, root: Path) -> None:
    podman, busybox = Podman(hosts.lab, "blue", hosts=("h1", "h2")), f"--rootfs {root} /busybox"
    options = "--network blue --network-alias www --ip 10.7.0.77 -p 8080:8000 --cap-add NET_RAW"
    podman("h2", f"run -d --name site {options} {busybox} httpd -f -p 8000")

    def check() -> None:
        assert {client.wait_until_served(name, "hello") for name in ("site", "www")} == {"10.7.0.77"}
        client.wait_until_served("site", "hello", "aaaa")
        ping = "exec site /busybox ping -c 1 -W 1 client || true"
        eventually(lambda: "1 packets received" in podman("h2", ping), "the container reaches the client")
        fetch = f"timeout 3 busybox wget -qO- http://{hosts.lab.host('h2').address}:8080/hostname || true"
        eventually(lambda: sh(hosts.lab, "h3", fetch) == "hello", "the published port answers")

    def restart_all(*, has_store: bool) -> None:
        for command in ("restart -t 0 site", "network reload site"):
            podman("h2", command)
            check()
        restart_worker(hosts, has_store=has_store)
        check()

    check()
    assert podman("h1", f"run --rm --network blue {busybox} wget -qO- http://www:8000/hostname") == "hello"
    restart_all(has_store=True)
    with store_outage(hosts, "h2"):
        restart_all(has_store=False)
    check()

    podman("h2", "network disconnect blue site")
    client.wait_until_unknown("site")
    podman("h2", "network connect blue site")
    client.wait_until_served("site", "hello")
    podman("h2", "rm -f -t 0 site")
    client.wait_until_unknown("site")
    hosts.ok("h1", "network", "disconnect", "blue", "client")
    hosts.ok("h1", "network", "rm", "blue")
