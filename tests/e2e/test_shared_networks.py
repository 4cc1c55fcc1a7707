"""Services that share an encrypted network send nothing in plaintext, even if they share a plain one."""

import socket
from contextlib import suppress

import pytest
from tests.e2e.test_encrypted_swarm import PatientSwarm
from tests.e2e.test_encrypting import open_in
from tests.support.waiting import eventually

from swarmnet.lab import running

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(900)]
SO_RCVBUFFORCE = 33
STACK = """
services:
  web:
    image: host
    command: sleep infinity
    networks: [secure, monitoring]
    deploy: {placement: {constraints: [node.hostname==w1]}}
  db:
    image: host
    command: busybox httpd -f -p 80
    networks: {secure: {}, monitoring: {aliases: [store]}}
    deploy: {placement: {constraints: [node.hostname==w2]}}
networks:
  secure: {driver_opts: {encrypted: ""}}
  monitoring:
"""


def test_only_a_name_that_chooses_the_plain_network_is_readable_on_the_wire(tmp_path):
    (file := tmp_path / "stack.yml").write_text(STACK)
    with running(managers=1, workers=2, logs=tmp_path / "logs") as lab:
        swarm = PatientSwarm(lab)
        swarm.ask(f"stack deploy --detach=false -c {file} shop")
        advertised = swarm.ask("exec shop_db.1 hostname -i").strip()
        names = [
            "db",
            "shop_db",
            "store",
            "tasks.db",
            "shop_db.1",
            "shop-db-1",
            advertised,
            "db.shop_monitoring",
        ]
        requests = " ".join(f"http://{name}/secret-{at}" for at, name in enumerate(names))
        script = f"for url in {requests}; do busybox wget -qO- $url 2>&1; done | grep -c 404 || true"
        wire = lab.network_namespace(lab.host("w2"))
        with open_in(wire, socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) as tap:
            tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 25)
            eventually(lambda: int(swarm.ask(f"exec shop_web.1 sh -c '{script}'")) == len(names))
            captured = b""
            with suppress(BlockingIOError):
                while True:
                    frame, (link, *_) = tap.recvfrom(1 << 16, socket.MSG_DONTWAIT)
                    captured += frame * (link == "eth0")
    assert [name for at, name in enumerate(names) if f"secret-{at}".encode() in captured] == names[-1:]
