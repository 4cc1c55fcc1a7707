"""Answers to node queries, which the managers send, mostly for operators.

Only exec, volume removal and image management change anything on the node.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1 import health_pb2 as health
from swarmnet.api.v1 import images_pb2 as images
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1 import usage_pb2 as usage
from swarmnet.api.v1 import volumes_pb2 as volumes
from swarmnet.api.v1.flows_pb2 import FlowsQuestion, NodeFlows
from swarmnet.core.compat import wording
from swarmnet.core.errors import Cause, SwarmnetError
from swarmnet.core.limits import DISK_WORK_TIMEOUT_S, NODE_QUERY_TIMEOUT_S
from swarmnet.core.network.faults.stray_plaintext import Sender
from swarmnet.core.network.keys.epochs import Role
from swarmnet.core.text.timestamps import seconds, stamp
from swarmnet.host.aio.reachability import answering_hosts
from swarmnet.worker.network.ipsec.probes import PeerProbes
from swarmnet.worker.network.ipsec.tunnels import NetworkTunnels, Tunnel
from swarmnet.worker.network.ipsec.xfrm import SaUse

log = structlog.get_logger()

_ROLES: Final = {
    Role.NEXT: types.EPOCH_ROLE_NEXT,
    Role.CURRENT: types.EPOCH_ROLE_CURRENT,
    Role.PREVIOUS: types.EPOCH_ROLE_PREVIOUS,
}


class Kernel(Protocol):
    """The data path operations that answer queries about encryption and flows."""

    @property
    def firewall(self) -> str: ...
    async def counters(self) -> dict[str, int]: ...
    async def tunnels(self) -> tuple[NetworkTunnels, ...]: ...
    async def probe(self, network_id: str) -> list[PeerProbes]: ...
    async def plaintext_senders(self, since: float = ...) -> dict[Sender, int]: ...
    async def flows(self, question: FlowsQuestion) -> NodeFlows: ...


@dataclass(frozen=True, slots=True)
class QueryHandlers:
    """The handlers of all queries that the data path does not answer."""

    read_logs: Callable[[dispatcher.LogQuestion], Awaitable[dispatcher.LogAnswer]]
    read_health: Callable[[], Awaitable[health.NodeHealth]]
    try_reach: Callable[[Collection[str]], Awaitable[health.NodeReach]]
    try_hops: Callable[[health.HopsQuestion], Awaitable[health.NodeHops]]
    execute: Callable[[dispatcher.ExecutionQuestion], Awaitable[dispatcher.Execution]]
    begin_exec: Callable[[dispatcher.ExecQuestion], Awaitable[None]]
    read_usage: Callable[[usage.UsageQuestion], Awaitable[usage.NodeUsage]]
    manage_volumes: Callable[[volumes.VolumesQuestion], Awaitable[volumes.NodeVolumes]]
    manage_images: Callable[[images.ImagesQuestion], Awaitable[images.NodeImages]]
    confirm: Callable[[dispatcher.AppliedQuestion], Awaitable[dispatcher.AppliedAnswer]]

    def by_kind(self) -> Mapping[str, Callable[[Any], Awaitable[Any]]]:
        """Return the handlers whose Question and Answer fields share a name, keyed by that name."""
        return {
            "logs": self.read_logs,
            "execution": self.execute,
            "usage": self.read_usage,
            "volumes": self.manage_volumes,
            "images": self.manage_images,
            "hops": self.try_hops,
            "applied": self.confirm,
        }


async def answer(question: dispatcher.Question, kernel: Kernel, handlers: QueryHandlers) -> dispatcher.Answer:
    """Answer a query. Never raise: any failure becomes the answer's `error`.

    The timeout is the manager's, so that a query stuck on a disk or engine does not keep its slot.
    """
    reply = dispatcher.Answer(id=question.id)
    limit_s = DISK_WORK_TIMEOUT_S if question.is_disk_work else NODE_QUERY_TIMEOUT_S
    try:
        async with asyncio.timeout(limit_s):
            await _dispatch(question, reply, kernel, handlers)
    except TimeoutError:
        reply.error = f"this node could not answer within {limit_s:g} s"
    except SwarmnetError as error:
        reply.error, reply.cause = str(error), error.details.get("cause", "")
    except OSError as error:
        reply.error = str(error)
    except Exception as error:  # without an answer, a command that ran would look as if it had not
        log.exception("failed to answer a node query", question=question.WhichOneof("question"))
        reply.error = f"internal error in the node's swarmnet-worker ({type(error).__name__}): see its log"
    return reply


async def _dispatch(
    question: dispatcher.Question, reply: dispatcher.Answer, kernel: Kernel, handlers: QueryHandlers
) -> None:
    if question.HasField("encryption"):
        wanted = frozenset(question.encryption.network_ids)
        networks = [each for each in await kernel.tunnels() if not wanted or each.network_id in wanted]
        counters = await kernel.counters()
        summed = question.encryption.summed
        reply.encryption.CopyFrom(_encryption(networks, counters, kernel.firewall, summed=summed))
    elif question.HasField("probe"):
        reply.probes.CopyFrom(await verify(kernel, question.probe.network_id))
    elif question.HasField("flows"):
        reply.flows.CopyFrom(await kernel.flows(question.flows))
    elif question.HasField("exec"):
        await handlers.begin_exec(question.exec)
    elif question.HasField("health"):
        reply.health.CopyFrom(await handlers.read_health())
    elif question.HasField("reach"):
        reply.reach.CopyFrom(await handlers.try_reach(question.reach.network_ids))
    elif question.HasField("hosts"):
        timeout_s = seconds(question.hosts.timeout)
        reply.hosts.addresses.extend(await answering_hosts(question.hosts.addresses, timeout_s))
    elif (kind := question.WhichOneof("question") or "") in (known := handlers.by_kind()):
        getattr(reply, kind).CopyFrom(await known[kind](getattr(question, kind)))
    else:
        reply.error, reply.cause = wording.UNKNOWN_QUESTION, Cause.UNKNOWN_QUESTION


async def verify(kernel: Kernel, network_id: str) -> encryption.NodeProbes:
    """Probe the network's peers while capturing the underlay, and return this node's counts."""
    await kernel.plaintext_senders()  # so that the next reading covers only the time of the probes
    began = time.monotonic()
    probed = await kernel.probe(network_id)
    senders = await kernel.plaintext_senders(began)
    return encryption.NodeProbes(
        peers=[_probes(each) for each in probed],
        plaintext_senders={each.address: n for each, n in senders.items() if each.network_id == network_id},
    )


def _encryption(
    networks: list[NetworkTunnels], counters: Mapping[str, int], firewall: str, *, summed: bool
) -> encryption.NodeEncryption:
    report = encryption.NodeEncryption(counters=counters, firewall=firewall)
    for network_tunnels in networks:
        network = report.networks.add(
            network_id=network_tunnels.network_id,
            sending=network_tunnels.sending,
            guarded=network_tunnels.guarded,
        )
        if summed:
            network.sums.CopyFrom(_sums(network_tunnels.tunnels))
        else:
            network.tunnels.extend(_tunnel(tunnel) for tunnel in network_tunnels.tunnels)
    return report


def _sums(tunnels: Sequence[Tunnel]) -> encryption.TunnelSums:
    """Summarize tunnels, which is cheaper than a message for each when there are many."""
    inbound = [each.inbound for each in tunnels if each.inbound is not None]
    broken = {each.peer for each in tunnels if each.outbound is None or each.inbound is None}
    return encryption.TunnelSums(
        epochs=sorted({each.epoch for each in tunnels}),
        tunnels=len(tunnels),
        whole_peers=len({each.peer for each in tunnels} - broken),
        replayed=sum(each.replayed + each.replay_window for each in inbound),
        not_authentic=sum(each.integrity_failed for each in inbound),
    )


def _tunnel(tunnel: Tunnel) -> encryption.Tunnel:
    message = encryption.Tunnel(peer_node_id=tunnel.peer, epoch=tunnel.epoch, role=_ROLES[tunnel.role])
    ends = ((message.outbound, tunnel.outbound), (message.inbound, tunnel.inbound))
    for spi, (end, use) in zip(tunnel.spis, ends, strict=True):
        if use is not None:
            end.CopyFrom(_tunnel_end(spi, use))
    return message


def _tunnel_end(spi: int, use: SaUse) -> encryption.TunnelEnd:
    return encryption.TunnelEnd(
        spi=spi,
        packets=use.packets,
        bytes=use.octets,
        added_at=stamp(use.added_at),
        outside_window=use.replay_window,
        replayed=use.replayed,
        not_authentic=use.integrity_failed,
    )


def _probes(probes: PeerProbes) -> encryption.PeerProbes:
    return encryption.PeerProbes(
        peer_node_id=probes.peer,
        sent=probes.sent,
        encrypted=probes.encrypted,
        decrypted=probes.decrypted,
        seen_out=probes.seen_out,
        seen_in=probes.seen_in,
        plaintext_out=probes.plaintext_out,
        plaintext_in=probes.plaintext_in,
    )
