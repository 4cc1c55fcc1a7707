"""Attacks by what was true earlier: whose an address was, and how far a host had come with its keys."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from typing import Final

from tests.attack.attacks import captured
from tests.attack.row import Shot
from tests.attack.scene import FORGED, LEGIT, A, B, Scene
from tests.kernel.hosts import Host
from tests.sim.cluster import MANAGERS_KEY, NETWORK, Cluster

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.network.datapath.xfrm import Sa
from swarmnet.core.network.endpoints import Endpoint, mac_of, sign
from swarmnet.manager.dispatcher.restored_workers import RestoredWorkers
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.netlink.netlink import REPLACE, Message, packed

_KNOWN: Final = FORGED.ljust(len(LEGIT))
_NEW_AE: Final = 0x1E
"""XFRM_MSG_NEWAE of linux/xfrm.h: an SA's numbers are replaced, and nothing else of it."""
_WITHIN_S: Final = 10.0

# An address that was given to another task


def told_by_former_holder(scene: Scene, count: int, *, numbered: bool = True) -> Iterator[Shot]:
    """The address of b's task on w2 was that of a task on w3 before. w3 tells what the managers signed then,
    after w2 has told what they signed since; then w1's task speaks to that address."""
    wanted, heard = scene.wanted(scene.w1), _heard(scene, (4, 3) if numbered else (0, 0))
    networks = (replace(each, endpoints=heard) if each.id == B.id else each for each in wanted.networks)
    scene.w1.apply(replace(wanted, networks=tuple(networks)))
    for _ in range(count):
        yield partial(scene.speak, B, 1, 2)


def _heard(scene: Scene, numbers: tuple[int, int]) -> tuple[Endpoint, ...]:
    """What w1 believes of b's endpoints: all three gossip, in memory. The numbers are those of the address's
    assignments: to the task on w2, and to the one on w3."""
    gossip = Cluster(1, len(scene.workers))
    hosts = dict(zip(sorted(gossip.nodes), scene.workers, strict=True))
    w1, w2, w3 = hosts
    for name, ips in ((w2, {B.ip(2): numbers[0]}), (w3, {B.ip(2): numbers[1], B.ip(3): 0})):
        said = [
            Endpoint(NETWORK, f"{name}-{ip}", ip_address(ip), mac_of(ip), name, number=number)
            for ip, number in ips.items()
        ]
        node = gossip.nodes[name]
        node.core.publish(
            NETWORK, [(each, sign(MANAGERS_KEY, each)) for each in said], node.clock.read(gossip.now)
        )
        gossip.settle(node)
        told = partial(_has_heard, gossip, w1, str(said[-1].ip), name)
        assert gossip.run(_WITHIN_S, until=told), f"w1 heard nothing of {name}"
    believed = gossip.nodes[w1].core.endpoints(NETWORK)
    return tuple(replace(each, node_id=hosts[each.node_id].name) for each in believed)


def _has_heard(gossip: Cluster, who: str, ip: str, of: str) -> bool:
    known = gossip.nodes[who].core.endpoints(NETWORK)
    return any((str(each.ip), each.node_id) == (ip, of) for each in known)


# A host that was put back


def nonces_again(scene: Scene, count: int, *, told: bool) -> Iterator[Shot]:
    """What w2's task says after its host was put back. Somebody has the packets of between, and knows their
    texts."""
    put_back = _moment(scene.w2)
    for _ in range(5 * count // 4 + 2):  # the other traffic has its share of the numbers
        scene.overhear(scene.packet_of(A, 2, 1, _KNOWN), _KNOWN)
    put_back()
    yield from _with_new_keys(scene, scene.w2, [partial(scene.speak, A, 2, 1)] * count, told=told)


def replayed_to_who_was_put_back(scene: Scene, count: int, *, told: bool) -> Iterator[Shot]:
    """What w1 took before its host was put back, again."""
    put_back = _moment(scene.w1)
    packets = captured(scene, count)
    put_back()
    shots: list[Shot] = [partial(scene.put, scene.stranger, scene.w1, each) for each in packets]
    yield from _with_new_keys(scene, scene.w1, shots, told=told)


def _moment(host: Host) -> Callable[[], None]:
    """Puts the host back to where it is now with all its SAs, as a snapshot of its memory does."""
    netlink = host.xfrm()
    sas = xfrm.list_sas(netlink)
    netlink.close()

    def put_back() -> None:
        again = host.xfrm()
        again.execute(*(_numbered(sa, use, outbound=sa.source == host.address) for sa, use in sas))
        again.close()

    return put_back


def _numbered(sa: Sa, use: xfrm.SaUse, *, outbound: bool) -> Message:
    head = xfrm._id(sa) + packed(sa.source).ljust(16, b"\0") + struct.pack("=II", 0, sa.reqid)
    number = use.count.sent if outbound else use.count.received
    return Message(_NEW_AE, head + xfrm._replay_state(number, outbound=outbound), REPLACE)


def _with_new_keys(scene: Scene, host: Host, shots: list[Shot], *, told: bool) -> Iterator[Shot]:
    """The managers tell the host, if they do; half of the shots come before its networks have new keys."""
    if not told:
        yield from shots
        return
    _tell(scene, host)
    half = len(shots) // 2
    yield from shots[:half]

    def renewed() -> None:
        scene.rotate()
        shots[half]()

    yield renewed
    yield from shots[half + 1 :]


def _tell(scene: Scene, host: Host) -> None:
    """Since that moment the managers have heard of the host what it knows no more."""
    managers = RestoredWorkers()
    hello = dispatcher.Hello(life=b"one", spoken=1, ledger=host.datapath.ledger_number)
    assert managers.check_counters(host.name, 1, hello) == 0
    managers.record_contact(host.name, 1, dispatcher.WorkerMessage())
    number = managers.check_counters(host.name, 2, hello)
    assert host.run(host.datapath.handle_rollback(number))
    host.apply(scene.wanted(host))
