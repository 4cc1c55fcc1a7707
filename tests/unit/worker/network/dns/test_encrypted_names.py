"""Names lead over an encrypted network that both ends share, whatever the order of their networks."""

from ipaddress import ip_address

import pytest
from tests.unit.worker.test_worker_agent import assigned, task

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.ids import make_id, make_task_id, service_mark
from swarmnet.core.network.dns.names import Zone
from swarmnet.core.network.endpoints import Endpoint
from swarmnet.core.orchestrator.task_names import host_entries
from swarmnet.worker.common.assignment import split_assignment
from swarmnet.worker.network.dns.naming import Views

DB, CONTAINER = make_id(b"d" * 16), make_id(b"c" * 16)
NUMBERS = {"plain": 1, "secure": 2, "ingress": 3}


def assignment(networks, *, joining=False):
    """Return the two halves of an assignment with one task. The service db has an alias on `plain`."""
    made, own = assigned(), task(*networks)
    for attachment, name in zip(own.task.attachments, networks, strict=True):
        n = NUMBERS[name]
        attachment.address = f"10.0.{n}.9/24"
        network = types.Network(meta={"id": name}, name=name, index=n, encrypted=n > 1, ingress=n == 3)
        service = {"id": DB, "name": "db", "addresses": [f"10.0.{n}.2"], "joining": joining and n == 2}
        made.networks.add(network=network, services=[service | {"aliases": ["store"] * (n == 1)}])
    made.tasks.append(own)
    return split_assignment(made)


def view(networks=("plain", "secure"), *, announced=NUMBERS, joining=False):
    """Return the task's view, once gossip has brought db.1 and a container to the `announced` networks."""
    network, tasks = assignment(networks, joining=joining)
    zones = {name: Zone(name, (f"10.0.{NUMBERS[name]}.0/24",)) for name in networks}
    for name, zone in zones.items():
        (group,) = network.networks[name].groups
        for id_, owner, host, names in (
            (make_task_id(b"1" * 16, DB), group, 3, ("db-1", "db.1")),
            (CONTAINER, None, 4, ("box",)),
        ):
            ip = ip_address(f"10.0.{NUMBERS[name]}.{host}")
            endpoint = Endpoint(name, id_, ip, "", "node", True, 1, names=names)
            zone.update(service_mark(id_), owner, (endpoint,) * (name in announced), ())
    sandboxes = [each.sandbox for each in tasks.tasks.values()]
    (found,) = Views().of(sandboxes, network.networks, zones, {}).values()
    return found


def answers(found, names):
    return {name: " ".join(map(str, found.find(name))) for name in names}


@pytest.mark.parametrize("networks", [("plain", "secure"), ("secure", "plain")])
def test_every_form_of_name_prefers_the_encrypted_network(networks):
    expected = {
        "db": "10.0.2.2",
        "store": "10.0.2.2",
        "tasks.db": "10.0.2.3",
        "tasks.store": "10.0.2.3",
        "db.1": "10.0.2.3",
        "db-1": "10.0.2.3",
        "box": "10.0.2.4",
        "web-1": "10.0.2.9",
        "db.plain": "10.0.1.2",
        "store.plain": "10.0.1.2",
        "db-1.plain": "10.0.1.3",
    }
    assert answers(view(networks), expected) == expected


def test_task_that_gossip_has_brought_only_to_the_plain_network_has_no_address_yet():
    expected = {"db": "10.0.2.2", "tasks.db": "", "db-1": "", "db-1.plain": "10.0.1.3"}
    assert answers(view(announced=["plain"]), expected) == expected


@pytest.mark.parametrize(("announced", "n"), [(["plain"], 1), (["plain", "secure"], 2)])
def test_names_move_to_a_network_that_is_being_added_as_the_tasks_do(announced, n):
    expected = {"db": f"10.0.{n}.2", "store": f"10.0.{n}.2", "tasks.db": f"10.0.{n}.3", "db-1": f"10.0.{n}.3"}
    assert answers(view(announced=announced, joining=True), expected) == expected


@pytest.mark.parametrize(
    ("networks", "address"),
    [(("plain", "secure"), "10.0.2.9"), (("plain", "ingress"), "10.0.1.9"), (("ingress",), "10.0.3.9")],
)
def test_own_hostname_has_the_same_address_in_the_hosts_file_and_in_dns(networks, address):
    _, tasks = assignment(networks)
    (own,) = tasks.tasks.values()
    assert host_entries(own.task, "web-1", "", tasks.encrypted) == (("web-1", address),)
    assert answers(view(networks), ["web-1"]) == {"web-1": address}
