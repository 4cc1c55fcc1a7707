"""Checks of lookups through `--dns`, with a server on the overlay."""

from typing import Final

from tests.explore.driver import requests
from tests.explore.driver.failure import require_none
from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.visitor import is_running, visitor
from tests.explore.model.names import Lookup, answer_of_own_servers
from tests.explore.model.state import OUTSIDE_ADDRESS, OUTSIDE_NAME, Endpoint

from swarmnet.api.v1 import control_pb2 as control

_SERVER: Final = """
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 53))
while True:
    query, client = server.recvfrom(999)
    head, record = map(bytes.fromhex, ("81800001000100000000", "c00c00010001000000050004"))
    server.sendto(query[:2] + head + query[12:] + record + socket.inet_aton(client[0]), client)
"""
"""Answers with the client's address."""
_CHECK: Final = "--health-cmd=grep -q :0035 /proc/net/udp", "--health-interval=1s", "--health-retries=60"


def look_up(swarm: Swarm, host: str, traits: frozenset[str]) -> dict[str, int]:
    requests.await_calm(swarm)
    options = ["--internal"] * ("internal" in traits) + ["--opt=encrypted"] * swarm.model.setup.esp
    swarm.command("network", "create", "--opt=policy=enforce", *options, "named")
    rule = f"--allow-from=asker:{54 if 'denied' in traits else 53}/udp"
    program = "host", "/usr/bin/python3", "-ISc", _SERVER
    with visitor(swarm, "names", "--network=named", rule, *_CHECK, *program, until=is_running) as tasks:
        service = swarm.api.GetService(control.GetRequest(ref="names")).service
        (place,) = service.virtual_addresses if "virtual" in traits else tasks[0].attachments
        servers = [place.address.partition("/")[0], *[OUTSIDE_ADDRESS] * ("mixed" in traits)]
        words = "--network=named", f"--constraint=node.hostname=={host}", *(f"--dns={e}" for e in servers)
        with visitor(swarm, "asker", *words, "host", "sleep", "infinity", until=is_running) as (task,):
            swarm.command("node", "wait")
            path = f"/run/swarmnet/netns/t-{task.meta.id[:12]}"
            namespace = swarm.lab.network_namespace(swarm.lab.host(host), path)
            source = Endpoint(task.meta.id, "asker.1", "asker", host, {}, namespace)
            wanted = answer_of_own_servers(task.attachments[0].address.partition("/")[0], traits)
            lookup = Lookup(source, OUTSIDE_NAME, "", False, (wanted,))
            (probe,) = Prober().exchange([Probe(lookup, swarm.limit_s(15))])
            mistake = lookup.mistake(swarm.model, probe.reply)
            require_none("own_name_servers_answer", [f"{lookup}: {mistake}"] if mistake else [])
    swarm.settle()
    swarm.command("network", "rm", "named")
    return {"lookups through --dns": 1}
