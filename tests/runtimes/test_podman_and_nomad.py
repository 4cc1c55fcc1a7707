"""Single containers of Podman and Nomad beside a swarm service."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.e2e.cni import attached, configure
from tests.e2e.labs import Swarm
from tests.runtimes.hosts import HOSTS, Nomad, Podman
from tests.support.waiting import eventually

from swarmnet.lab import running

pytestmark = pytest.mark.runtimes


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a root file system with busybox and a page."""
    made = tmp_path_factory.mktemp("root")
    shutil.copy("/bin/busybox", made)
    (made / "index.html").write_text("hello")
    return made


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with running(managers=1, workers=2, logs=tmp_path_factory.mktemp("logs")) as lab:
        made = Swarm(lab)
        made.ask("network create --attachable apps")
        made.ask("service create -q --name web --network apps host busybox httpd -f -p 8000")
        yield made


def is_served(swarm: Swarm, name: str) -> bool:
    """Report whether the service's task can fetch the page from a container."""
    (task,) = swarm.running_tasks("web")
    return (
        swarm.as_task(task, ["timeout", "3", "busybox", "wget", "-qO-", f"http://{name}"]).stdout == "hello"
    )


def test_podman(swarm: Swarm, root: Path) -> None:
    podman = Podman(swarm.lab, "apps")
    busybox = f"--rootfs {root} /busybox"
    podman("w1", f"run -d --name site --network apps --network-alias www {busybox} httpd -f")
    eventually(lambda: is_served(swarm, "site"), "the service reaches the container")
    script = "/busybox wget -qO- http://www && /busybox nc -w 9 web 8000 -e /busybox true"
    assert podman("w2", f"run --rm --network apps {busybox} sh -c '{script}'") == "hello"
    address = podman("w1", "inspect -f '{{.NetworkSettings.Networks.apps.IPAddress}}' site").strip()
    assert attached(swarm, "apps")["site"]["IPv4Address"] == f"{address}/24"

    podman("w1", "network disconnect apps site")
    eventually(lambda: not attached(swarm, "apps"), "the endpoints are removed")
    for command in ("network connect apps site", "restart -t 0 site", "network reload site"):
        podman("w1", command)
        eventually(lambda: is_served(swarm, "site"), f"the container is reached after {command}")
    podman("w1", "kill site")
    eventually(lambda: not attached(swarm, "apps"), "the killed container's endpoint is removed")

    swarm.ask("network create closed")
    podman("w2", "network create --driver swarmnet closed")
    assert "only be used by a swarm service" in podman(
        "w2", f"run --rm --network closed {busybox} 2>&1 || true"
    )


def test_podman_keeps_dns_after_leaving_either_network(swarm: Swarm, root: Path) -> None:
    for name in ("one", "two"):
        swarm.ask(f"network create --attachable {name}")
    podman = Podman(swarm.lab, "one two")
    podman("w1", f"run -d --name both --network one --network two --rootfs {root} /busybox httpd -f")
    for name in ("one", "two"):
        podman("w1", f"network disconnect {name} both")
        assert "Name:" in podman("w1", "exec both /busybox nslookup -type=a both.")
        podman("w1", f"network connect {name} both")
    podman("w1", "kill both")


def group(name: str, host: str, script: str) -> dict[str, object]:
    return {
        "Name": name,
        "Constraints": [{"LTarget": "${node.unique.name}", "Operand": "=", "RTarget": host}],
        "Networks": [{"Mode": "cni/apps", "CNI": {"Args": {"SWARMNET_ALIASES": name}}}],
        "Tasks": [
            {"Name": name, "Driver": "raw_exec", "Config": {"command": "/bin/sh", "args": ["-c", script]}}
        ],
    }


def test_nomad(swarm: Swarm, root: Path, tmp_path: Path) -> None:
    configure(swarm.lab, "apps", "nomad")
    nomad = Nomad(swarm.lab, tmp_path, "raw_exec", dict.fromkeys(HOSTS, "enabled = true"))

    # raw_exec tasks see the host's resolv.conf, so this one asks the resolver itself.
    find = "busybox nslookup -type=a back. 127.0.0.11 | sed -n 's/^Address: //p'"
    mirror = f"until a=$({find}); [ $a ] && busybox wget http://$a; do sleep 0.2; done; exec busybox httpd -f"
    groups = [group("back", "w1", f"exec busybox httpd -f -h {root}"), group("front", "w2", mirror)]
    nomad.run("shop", groups)
    eventually(lambda: is_served(swarm, "shop-front"), "the page passes through both allocations")
    assert attached(swarm, "apps").keys() == {"shop-back", "shop-front"}
    nomad("job stop -detach shop")
    eventually(lambda: not attached(swarm, "apps"), "the endpoints are removed")
