"""Checks of the package in /opt/swarmnet. tests/install/try-bundle runs them in its lab."""

import json
import secrets
import subprocess
from pathlib import Path

from tests.e2e import forensics
from tests.support.waiting import eventually
from tests.unit.image_layouts import file, packed

from swarmnet.lab import Lab

PREFIX = Path("/opt/swarmnet")


def run(program, *words, stdin=""):
    return subprocess.check_output([PREFIX / "bin" / program, *words], input=stdin, text=True)


def swarmnet(line, stdin=""):
    return run("swarmnet", *line.split(), stdin=stdin)


def check_component_list():
    listed = {
        e["name"]: e["version"] for e in json.loads((PREFIX / "sbom.cdx.json").read_text())["components"]
    }
    code = "import grpc, ssl, sys; print(grpc.__version__, ssl.OPENSSL_VERSION, sys.version)"
    reported = run("python", "-E", "-c", code)
    assert {listed[each] for each in ("grpcio", "openssl", "python")} <= set(reported.split())
    (library,) = (each.parent for each in PREFIX.glob("lib/python*/os.py"))
    shipped = library / "site-packages/swarmnet/cli/dashboard/libraries/versions.txt"
    libraries = dict(each.split()[:2] for each in shipped.read_text().splitlines())
    assert "preact" in libraries
    assert libraries.items() <= listed.items()


def check_encrypted_service():
    swarmnet("network create --opt encrypted net")
    swarmnet("service create -q --name web --replicas 2 --network net host busybox httpd -f -h /etc")
    swarmnet("key rotate --network net")
    for slot in (1, 2):
        swarmnet(f"exec web.{slot} busybox wget -qO- http://web/passwd")
    assert swarmnet("encryption verify net").split().count("encrypted") == 2


def check_init():
    assert run("tini-static", "--version").startswith("tini version")
    swarmnet("exec web.1 cmp /usr/bin/tini-static /proc/1/exe")


def check_damaged_archive():
    # The bundled Python may be another build than the tests', and its tarfile may have other internals.
    damaged = packed([file("a"), file("b")]).replace(b"b\0", b"c\0", 1)
    program = PREFIX / "bin/swarmnet"
    load = [program, "lab", "exec", "w1", "--", program, "image", "load"]
    ran = subprocess.run(load, input=damaged, capture_output=True, check=False)
    assert b"bad checksum" in ran.stdout + ran.stderr, ran


def check_wiping(worker):
    # Python has its own allocator for small objects, which only PYTHONMALLOC turns off.
    values = {f"s{size}": secrets.token_hex(size // 2) for size in (350, 400, 450, 30_000)}
    for name, value in values.items():
        swarmnet(f"secret create {name} -", value)
    pieces = {name: (value[-64:-32].encode(),) for name, value in values.items()}
    options = " ".join(f"--secret={name}" for name in values)
    swarmnet(f"service create -q --name holder --mode global {options} host sleep infinity")
    assert forensics.found(forensics.memory(worker), pieces) == values.keys()
    swarmnet("service rm holder")
    eventually(lambda: not forensics.found(forensics.memory(worker), pieces), "the worker wipes the secrets")


def main():
    worker = forensics.daemon_pid(Lab.load(), "w1")
    assert Path(f"/proc/{worker}/cmdline").read_text().startswith(f"{PREFIX}/")
    check_component_list()
    check_encrypted_service()
    check_init()
    check_damaged_archive()
    check_wiping(worker)
    print("the package runs an encrypted service, ignores the user's libraries, and wipes freed memory")


if __name__ == "__main__":
    main()
