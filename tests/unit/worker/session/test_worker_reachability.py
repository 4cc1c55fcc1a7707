"""Reachability pings on the loopback: which pairs are tested, and their results."""

import itertools
import socket
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

import pytest
from tests.support.timeouts import TIMEOUT_S
from tests.unit.datapath_cases import remote

from swarmnet.api.v1.dispatcher_pb2 import NetworkService
from swarmnet.cli.commands.network.connectivity import verdict
from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    DesiredSandbox,
    LocalEndpoint,
)
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.rules.network_elements import NetworkPolicy
from swarmnet.core.network.rules.policy import Mode, parse_rules
from swarmnet.worker.session.reachability import Reachability

pytestmark = pytest.mark.root

T = TypeVar("T")


class Sandboxes:
    """Runs every task in this process's namespace, except the missing task `gone`."""

    async def run_in_sandbox(self, task_id: str, work: Callable[[], T]) -> T:
        if task_id == "gone":
            raise FileNotFoundError
        return work()


def desired(network_id: str, task_id: str, *others: tuple[str, str]) -> Desired:
    attachment = LocalEndpoint(network_id, ("127.0.0.1/8",), "02:42:7f:00:00:01")
    endpoints = tuple(remote(ip, node) for node, ip in others)
    network = DesiredNetwork(network_id, 1, 4096, 4789, False, (), (), Epochs(network_id, ()), endpoints)
    return Desired("w1", 1, "192.0.2.1", (network,), (DesiredSandbox(task_id, (attachment,)),))


@pytest.fixture(autouse=True)
def patient_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmnet.worker.network.paths.pathmtu.ANSWER_S", TIMEOUT_S)


async def test_one_task_of_each_other_node_is_pinged() -> None:
    reachability = Reachability(Sandboxes())
    reachability.update(desired("net", "task", ("w2", "127.0.0.2"), ("w2", "127.0.0.9"), ("w3", "127.0.0.3")))
    reaches = (await reachability.test([])).reaches
    assert [(each.peer_node_id, each.destination) for each in reaches] == [
        ("w2", "127.0.0.2"),
        ("w3", "127.0.0.3"),
    ]
    assert all(each.answered and each.mtu > 1500 for each in reaches)
    assert all(each.round_trip.ToSeconds() + each.round_trip.nanos > 0 for each in reaches)
    assert not (await reachability.test(["another"])).reaches


async def test_only_mesh_tasks_are_pinged_on_the_ingress_network() -> None:
    plain = desired("ingress", "gone", ("w2", "127.0.0.2"), ("w2", "127.0.0.9"))
    (network,), (task,) = plain.networks, plain.sandboxes
    ingress = replace(network, mesh=frozenset({network.endpoints[1].mac}))
    reachability = Reachability(Sandboxes())
    reachability.update(
        replace(plain, networks=(ingress,), sandboxes=(task, replace(task, id="mesh", is_mesh=True)))
    )
    (only,) = (await reachability.test([])).reaches
    assert (only.destination, only.answered) == ("127.0.0.9", True)


async def test_missing_task_is_unanswered_and_other_ip_versions_are_skipped() -> None:
    reachability = Reachability(Sandboxes())
    reachability.update(desired("net", "gone", ("w2", "127.0.0.2"), ("w3", "fd00::3")))
    (only,) = (await reachability.test(["net"])).reaches
    assert (only.peer_node_id, only.answered) == ("w2", False)


async def test_only_pairs_that_the_policy_allows_are_pinged() -> None:
    plain = desired("net", "id-web", ("w2", "127.0.0.2"), ("w2", "127.0.0.9"), ("w3", "127.0.0.3"))
    services = tuple(
        NetworkService(id=f"id-{name}", name=name, allow_from=parse_rules([rule])).SerializeToString()
        for name, rule in (("web", "web:80"), ("db", "*:icmp"))
    )
    owners = zip(plain.networks[0].endpoints, ("web", "db", "web"), strict=True)
    endpoints = tuple(replace(each, id=f"id-{owner}") for each, owner in owners)
    network = replace(
        plain.networks[0], endpoints=endpoints, policy=NetworkPolicy(Mode.ENFORCE, "", services, {})
    )
    reachability = Reachability(Sandboxes())
    reachability.update(replace(plain, networks=(network,)))
    reaches = (await reachability.test([])).reaches
    results = [(each.destination, each.answered, each.denied_by_policy) for each in reaches]
    assert results == [("127.0.0.9", True, False), ("127.0.0.3", False, True)]


@pytest.mark.parametrize(
    ("passes", "expected"),
    [
        (lambda number, size: number % 5 == 0, "packet loss: 80%"),
        (lambda number, size: size < 1000, "path MTU"),
        (lambda number, size: number > 0, "ok"),
    ],
)
async def test_packet_loss_is_told_from_a_small_mtu(monkeypatch, passes, expected) -> None:
    send, numbers = socket.socket.send, itertools.count()

    def send_some(sock, data):
        if sock.type == socket.SOCK_RAW and not passes(next(numbers), len(data)):
            raise PermissionError
        return send(sock, data)

    monkeypatch.setattr(socket.socket, "send", send_some)
    reachability = Reachability(Sandboxes())
    reachability.update(desired("net", "task", ("w2", "127.0.0.2")))
    assert expected in verdict((await reachability.test([])).reaches[0])
