"""Recorded flows are complete, and outlast the tasks, tables and workers that saw them."""

import socket
from contextlib import ExitStack
from dataclasses import replace

from tests.kernel.hosts import NETWORK, Host, Lab, desired
from tests.kernel.policies import Task, deploy
from tests.kernel.test_policy import ACK, RULES, Packet, Tiers, Wire, flows, nft, tiers, wire

from swarmnet.api.v1.flows_pb2 import FlowsQuestion

__all__ = ["tiers", "wire"]


def leave(host: Host) -> None:
    host.apply(replace(desired(host, encrypted=False, slots=0), networks=()))


def test_flows_outlast_the_namespace_and_the_worker(lab: Lab, tiers: Tiers, wire: Wire) -> None:
    web, _, db = tiers
    host = db.host
    for serial in (1, 2, 3):
        deploy((web, db := replace(db, serial=serial)), RULES, "learn")
        if serial == 2:
            host.restart()  # the next worker never has the network
        assert wire.passes(web, db)
        leave(host)
        host.restart()
        assert flows(lab) == [f"web db 80/tcp WOULD_DENY {serial}"]
    assert not host.run(host.datapath.flows(FlowsQuestion(network_id=NETWORK))).HasField("lost_at")
    deploy(tiers, RULES, "off")
    assert flows(lab) == []


def test_flows_outlast_a_job_and_a_deleted_table(lab: Lab, tiers: Tiers, wire: Wire) -> None:
    web, api, _ = tiers
    host = web.host
    deploy((*tiers, job := Task("job", host, 14)), {**RULES, "job": []})
    assert not wire.passes(job, api)
    deploy(tiers, RULES)
    host.run(host.datapath.reconcile())
    nft(api, "flush ruleset")
    host.run(host.datapath.reconcile())
    assert flows(lab) == ["job api 80/tcp DENIED 1"]
    assert host.run(host.datapath.flows(FlowsQuestion(network_id=NETWORK))).HasField("lost_at")


def test_drops_without_a_known_server_port_are_recorded(lab: Lab, tiers: Tiers, wire: Wire) -> None:
    web, api, _ = tiers
    whole = Packet("udp").ip_packet(web, api)
    fragment = whole[:6] + b"\0\x10" + whole[8:10] + bytes(2) + whole[12:]
    checksum = -int.from_bytes(fragment[:20], "big") % 0xFFFF
    fragment = fragment[:10] + checksum.to_bytes(2, "big") + fragment[12:]
    replies = [Packet("icmp", version=each, reply=True) for each in (4, 6)]
    assert not any(wire.delivered(web, api, [Packet(port=50051, flags=ACK), fragment, *replies]))
    assert flows(lab) == ["web api  DENIED 3", "web api tcp DENIED 1"]


def test_idle_connections_that_predate_learning_are_found(lab: Lab, tiers: Tiers) -> None:
    web, api, db = tiers
    deploy(tiers, RULES, "off")
    with ExitStack() as stack:
        for source, port, listens, connects in (
            (api, 80, 4, 4),
            (web, 50051, 4, 4),
            (web, 50052, 6, 4),
            (api, 50053, 6, 6),
        ):
            server, client = (
                stack.enter_context(
                    task.open(socket.AF_INET if version == 4 else socket.AF_INET6, socket.SOCK_STREAM)
                )
                for task, version in ((db, listens), (source, connects))
            )
            server.bind(("", port))
            server.listen()
            client.connect((db.ip(connects), port))
            stack.enter_context(server.accept()[0])
        deploy(tiers, RULES, "learn")
        assert flows(lab) == [
            "api db 50053/tcp WOULD_DENY 0",
            "web db 50051/tcp WOULD_DENY 0",
            "web db 50052/tcp WOULD_DENY 0",
        ]
