"""The prober's record of where its peers' plaintext comes from (core/network/paths/sources.py)."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import structlog

from swarmnet.api.v1.types_pb2 import NodeCondition
from swarmnet.core.network.datapath.desired import Desired, DesiredNetwork
from swarmnet.core.network.paths.sources import Source, Sources
from swarmnet.core.network.paths.wrong_sources import WrongSources
from swarmnet.host.system.files import replace_file
from swarmnet.worker.network.netlink.netlink import packed
from swarmnet.worker.network.paths.frame_tap import Wanted
from swarmnet.worker.network.paths.sockets import ProbeSockets
from swarmnet.worker.network.paths.tunnel import Tunnel

log = structlog.get_logger()


def file_beside(paths: Path) -> Path:
    """Return the record's file."""
    return paths.with_name(f"{paths.stem}-sources.json")


class Binding:
    """Unbinds the unencrypted networks on which binding could drop a peer's frames, and reports the rest."""

    def __init__(self, file: Path, *, behind_nat: bool) -> None:
        self._file, self._saved = file, _load(file)
        self._sources = Sources(*self._saved, behind_nat=behind_nat)
        self._wrong_sources = WrongSources()
        self._strays: Wanted | None = None
        self.conditions: list[NodeCondition] = []

    def set_networks(self, networks: Sequence[DesiredNetwork]) -> None:
        self._sources.set_networks(networks)
        self._save()
        self._wrong_sources.note_peers({peer for network in networks for peer in network.peers})
        plain = [form for network in networks if not (form := network.forms()[-1]).encrypted]
        peers = sorted({peer.address for network in plain for peer in network.peers})
        self._strays = Wanted(plain[0].port, tuple(peers)) if self._sources.needs_probes else None

    def adjust(self, desired: Desired) -> tuple[DesiredNetwork, ...]:
        """Return the networks to apply."""
        networks = tuple(map(self._unbind_if_unsafe, desired.networks))
        self._wrong_sources.watch(desired.address, networks)
        return networks

    async def find_drops(self, sockets: ProbeSockets) -> bool:
        """Read the frames that came from no peer's address. Report whether the `conditions` changed."""
        self._wrong_sources.tick(await sockets.stray_frames(self._strays))
        before, self.conditions = self.conditions, self._wrong_sources.conditions()
        return self.conditions != before

    def _unbind_if_unsafe(self, network: DesiredNetwork) -> DesiredNetwork:
        is_unsafe = network.binds_plain and network.id not in self._sources.bound
        return replace(network, binds_plain=False) if is_unsafe else network

    async def tick(self, by_tag: Mapping[bytes, Tunnel], sockets: ProbeSockets) -> bool:
        """Read the sources of the probes that have arrived. Report whether the bound networks changed."""
        arrived = await sockets.sources(is_wanted=self._sources.needs_probes)
        if arrived is None:  # a host that cannot see sources must not rely on them
            arrived = [(tag, b"") for tag in by_tag]
        known = ((by_tag[tag], source) for tag, source in arrived if tag in by_tag)
        heard = [(e.peer, source == packed(e.peer.address)) for e, source in known if not e.encrypted]
        before = self._sources.bound
        if changes := self._sources.tick(heard):
            self._save()
        for peer in (name for name, each in changes.items() if each is Source.REWRITTEN):
            log.warning("peer not heard from its address; unencrypted networks are unbound", peer=peer)
        return self._sources.bound != before

    def _save(self) -> None:
        if (state := (dict(self._sources.peers), sorted(self._sources.bound))) != self._saved:
            try:
                replace_file(self._file, json.dumps(state).encode(), durable=False)
                self._saved = state
            except OSError as error:
                log.warning("failed to save the results of path probes", error=str(error))


def _load(file: Path) -> tuple[dict[str, Source], list[str]]:
    """Return the peers' sources and the bound networks. Without a valid file, probes find them again."""
    try:
        peers, bound = json.loads(file.read_bytes())
        return {name: Source(each) for name, each in peers.items()}, list(map(str, bound))
    except OSError, ValueError, TypeError, AttributeError:
        return {}, []
