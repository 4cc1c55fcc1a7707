"""Attacks that use stale state: a reassigned address, and sequence numbers reverted by a snapshot."""

import struct
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from typing import Final

from tests.attack.attacks import captured
from tests.attack.row import Shot
from tests.attack.testbed import FORGED, LEGIT, A, B, Testbed
from tests.kernel.hosts import Host
from tests.sim.cluster import MANAGERS_KEY, NETWORK, Cluster

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.network.datapath.xfrm import Sa
from swarmnet.core.network.endpoints import Endpoint, mac_of, sign
from swarmnet.manager.dispatcher.admission import Counters
from swarmnet.worker.network.ipsec import xfrm
from swarmnet.worker.network.netlink.netlink import REPLACE, Message, packed

_KNOWN: Final = FORGED.ljust(len(LEGIT))
_NEW_AE: Final = 0x1E
"""XFRM_MSG_NEWAE of linux/xfrm.h, which replaces only an SA's sequence numbers."""
_GOSSIP_TIMEOUT_S: Final = 10.0

# An address that was reassigned to another task


def gossiped_by_former_holder(testbed: Testbed, count: int, *, numbered: bool = True) -> Iterator[Shot]:
    """Have w3 gossip its old signed claim to an address that has since moved to b's task on w2.

    The old claim arrives after w2's current one. The task on w1 then sends to the address.
    """
    wanted, endpoints = (
        testbed.wanted(testbed.w1),
        _gossiped_endpoints(testbed, (4, 3) if numbered else (0, 0)),
    )
    networks = (replace(each, endpoints=endpoints) if each.id == B.id else each for each in wanted.networks)
    testbed.w1.apply(replace(wanted, networks=tuple(networks)))
    for _ in range(count):
        yield partial(testbed.send_datagram, B, 1, 2)


def _gossiped_endpoints(testbed: Testbed, numbers: tuple[int, int]) -> tuple[Endpoint, ...]:
    """Return the endpoints of b that w1 accepts after in-memory gossip between the three workers.

    `numbers` are the address's assignment numbers, for the task on w2 and for the task on w3.
    """
    gossip = Cluster(1, len(testbed.workers))
    hosts = dict(zip(sorted(gossip.nodes), testbed.workers, strict=True))
    w1, w2, w3 = hosts
    for name, ips in ((w2, {B.ip(2): numbers[0]}), (w3, {B.ip(2): numbers[1], B.ip(3): 0})):
        claims = [
            Endpoint(NETWORK, f"{name}-{ip}", ip_address(ip), mac_of(ip), name, number=number)
            for ip, number in ips.items()
        ]
        node = gossip.nodes[name]
        node.core.publish(
            NETWORK, [(each, sign(MANAGERS_KEY, each)) for each in claims], node.clock.read(gossip.now)
        )
        gossip.settle(node)
        arrived = partial(_knows_endpoint, gossip, w1, str(claims[-1].ip), name)
        assert gossip.run(_GOSSIP_TIMEOUT_S, until=arrived), f"w1 received no endpoint of {name}"
    believed = gossip.nodes[w1].core.endpoints(NETWORK)
    return tuple(replace(each, node_id=hosts[each.node_id].name) for each in believed)


def _knows_endpoint(gossip: Cluster, observer: str, ip: str, owner: str) -> bool:
    known = gossip.nodes[observer].core.endpoints(NETWORK)
    return any((str(each.ip), each.node_id) == (ip, owner) for each in known)


# A host restored from a snapshot


def reused_nonces(testbed: Testbed, count: int, *, notified: bool) -> Iterator[Shot]:
    """Send from w2's task after its host is restored from a snapshot.

    An eavesdropper has the packets sent since the snapshot, and knows their plaintext.
    """
    restore = _snapshot(testbed.w2)
    for _ in range(5 * count // 4 + 2):  # the background traffic also uses sequence numbers
        testbed.overhear(testbed.packet_of(A, 2, 1, _KNOWN), _KNOWN)
    restore()
    yield from _with_new_keys(
        testbed, testbed.w2, [partial(testbed.send_datagram, A, 2, 1)] * count, notified=notified
    )


def replayed_to_restored_host(testbed: Testbed, count: int, *, notified: bool) -> Iterator[Shot]:
    """Replay the packets that w1 accepted between its snapshot and its restoration."""
    restore = _snapshot(testbed.w1)
    packets = captured(testbed, count)
    restore()
    shots: list[Shot] = [partial(testbed.put, testbed.attacker, testbed.w1, each) for each in packets]
    yield from _with_new_keys(testbed, testbed.w1, shots, notified=notified)


def _snapshot(host: Host) -> Callable[[], None]:
    """Return a function that reverts the host's sequence numbers to their current values."""
    netlink = host.xfrm()
    sas = xfrm.list_sas(netlink)
    netlink.close()

    def restore() -> None:
        again = host.xfrm()
        again.execute(*(_numbered(sa, use) for sa, use in sas))
        again.close()

    return restore


def _numbered(sa: Sa, use: xfrm.SaUse) -> Message:
    head = xfrm._id(sa) + packed(sa.source).ljust(16, b"\0") + struct.pack("=II", 0, sa.reqid)
    return Message(_NEW_AE, head + xfrm._replay_state(use.count.sent, use.count.received), REPLACE)


def _with_new_keys(testbed: Testbed, host: Host, shots: list[Shot], *, notified: bool) -> Iterator[Shot]:
    """Yield the shots. If `notified`, report the rollback to the host first and rotate keys halfway."""
    if not notified:
        yield from shots
        return
    _report_rollback(testbed, host)
    half = len(shots) // 2
    yield from shots[:half]

    def renewed() -> None:
        testbed.rotate()
        shots[half]()

    yield renewed
    yield from shots[half + 1 :]


def _report_rollback(testbed: Testbed, host: Host) -> None:
    """Have the managers detect from the host's counters that it was restored, and notify it."""
    managers = Counters()
    hello = dispatcher.Hello(life=b"one", spoken=1, ledger=host.datapath.ledger_number)
    assert managers.check(hello) == 0
    managers.count(dispatcher.WorkerMessage())
    number = managers.check(hello)
    assert host.run(host.datapath.handle_rollback(number))
    host.apply(testbed.wanted(host))
