"""A rolling upgrade of store-mode hosts under traffic. FROM in the environment selects the old release."""

import os
import socket
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from itertools import cycle, permutations, product
from pathlib import Path
from typing import Final, NamedTuple

import pytest
from dns.message import make_query
from tests.e2e.store_hosts import HOSTS
from tests.e2e.store_releases import MixedHosts, running
from tests.faults.hitless.measure import Streams
from tests.faults.hitless.streams import Plan
from tests.support.timeouts import TIMEOUT_S
from tests.support.waiting import eventually

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.lab.demo.wire import in_namespace
from swarmnet.core.network.keys.derivation import EpochSecret, esp_key
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.network.kvstore.records import NETWORKS, parse
from swarmnet.core.network.kvstore.sealing import parse_keys, read_scope, unseal
from swarmnet.core.secret import SecretBytes

pytestmark = [pytest.mark.kernel, pytest.mark.timeout(1800)]

RELEASE: Final = os.environ.get("FROM") or "0.8.0"
PROCESSES: Final = {"plain": "web", "secret": "db"}
"""The prefix of the process that each host has on each network."""
_DATAGRAMS_PER_S: Final = 120.0
_LOOKUP_INTERVAL_S: Final = 0.1


class Lookups:
    """A thread that keeps resolving `names` in a network namespace. It pauses while `pause` is held."""

    def __init__(self, namespace: str, names: Mapping[str, str]) -> None:
        self._socket = in_namespace(namespace, lambda: socket.socket(type=socket.SOCK_DGRAM))
        self._socket.settimeout(TIMEOUT_S)
        self._names, self._done, self.pause = names, threading.Event(), threading.Lock()
        self.count, self.failures = 0, list[str]()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def start(self) -> None:
        self.wait_until_served()
        self._thread.start()

    def wait_until_served(self) -> None:
        eventually(lambda: not any(map(self._failure, self._names)), "all names resolve")

    def close(self) -> None:
        self._done.set()
        if self._thread.is_alive():
            self._thread.join()
        self._socket.close()

    def _run(self) -> None:
        for name in cycle(self._names):
            if self._done.wait(_LOOKUP_INTERVAL_S):
                return
            with self.pause:
                self.count += 1
                if failure := self._failure(name):
                    self.failures.append(f"lookup {self.count} of {name}: {failure}")

    def _failure(self, name: str) -> str:
        try:
            self._socket.connect(("127.0.0.11", 53))
            self._socket.send(make_query(name, "A").to_wire())
            answer = self._socket.recv(512)
        except OSError as error:
            return str(error)
        return "" if socket.inet_aton(self._names[name]) in answer else f"answer {answer.hex()}"


class Process(NamedTuple):
    host: str
    network: str
    namespace: str
    address: str


class Cluster:
    """Three hosts of the old release, each with a process on both networks."""

    def __init__(self, hosts: MixedHosts) -> None:
        self.hosts = hosts
        hosts.start_workers(*HOSTS)
        hosts.ok("h1", "network", "create", "plain")
        hosts.ok("h1", "network", "create", "--opt", "encrypted", "secret")
        self.processes: dict[str, Process] = {}
        """By DNS name."""
        for host, (network, prefix) in product(HOSTS, PROCESSES.items()):
            name = f"{prefix}-{host}"
            address = hosts.attach(host, name, network)[network]
            self.processes[f"{name}-{network}"] = Process(host, network, self._namespace(name), address)

    @contextmanager
    def without_loss(self, title: str, *hosts: str) -> Iterator[Mapping[Process, Lookups]]:
        """Send datagrams and lookups between these hosts' processes during the block, and lose none."""
        ends = {name: each for name, each in self.processes.items() if each.host in hosts}
        pairs = [(a, b) for a, b in permutations(ends, 2) if ends[a].network == ends[b].network]
        (folder := self.hosts.folder / title).mkdir()
        with ExitStack() as stack:
            plan = Plan({name: (each.namespace, each.address) for name, each in ends.items()}, pairs)
            streams = self.streams = Streams(None, folder, plan)
            stack.callback(streams.stop)
            streams.start(_DATAGRAMS_PER_S, TIMEOUT_S)
            lookups = {}
            for own in ends.values():
                names = {name: each.address for name, each in ends.items() if each.network == own.network}
                lookups[own] = stack.enter_context(closing(Lookups(own.namespace, names)))
                lookups[own].start()
            with streams.interval(title) as interval:
                yield lookups
        print(f"{interval.summary()}; {sum(each.count for each in lookups.values())} lookups")
        assert interval.sent
        assert not interval.lost, interval.summary()
        assert all(each.count for each in lookups.values())
        assert not {own[:2]: each.failures[:3] for own, each in lookups.items() if each.failures}

    def upgrade(self, host: str, lookups: Mapping[Process, Lookups]) -> None:
        """Replace a worker. Its own processes have no resolver meanwhile."""
        self.streams.note(f"the upgrade of {host}")
        own = [each for process, each in lookups.items() if process.host == host]
        with ExitStack() as stack:
            for each in own:
                stack.enter_context(each.pause)
            self.hosts.upgrade(host)
            for each in own:
                each.wait_until_served()

    def add_process(self, host: str, name: str) -> None:
        """Attach a process to both networks, and wait until every host finds and reaches it."""
        self.streams.note(f"the start of {name}")
        addresses = self.hosts.attach(host, name, *PROCESSES)
        for other, (network, prefix) in product(HOSTS, PROCESSES.items()):
            if (peer := f"{prefix}-{other}") in self.hosts.started:
                names = {f"{name}-{network}": addresses[network]}
                with closing(Lookups(self._namespace(peer), names)) as lookups:
                    lookups.wait_until_served()
                self.hosts.wait_for_contact(peer, names)

    def rotate(self, host: str) -> None:
        self.streams.note(f"the rotation that {host} asked for")
        before = self.sa_keys()
        self.hosts.ok(host, "key", "rotate")
        eventually(lambda: before.isdisjoint(self.sa_keys()), "the old SAs are gone", every_s=1)

    def sa_keys(self) -> set[bytes]:
        return set().union(*map(self.hosts.sa_keys, HOSTS))

    def check(self) -> None:
        """Check that records are authenticated, and that the key file and the store reveal no SA's key."""
        installed, copy = self.sa_keys(), self.hosts.copy_of_store()
        records = [parse(key, value) for key, value in copy.items()]
        (sealed,) = (each for each in records if isinstance(each, shared.SharedKeys))
        assert shared.SharedNetworks.FromString(copy[NETWORKS]).authentication
        assert {each.derivation for each in read_scope(sealed).epochs} == {types.KEY_DERIVATION_PAIRS}
        hosts = [each for each in records if isinstance(each, shared.SharedHost)]
        derived = set(_derivable_keys((self.hosts.folder / "keys").read_bytes(), sealed, hosts))
        assert len(installed) >= len(HOSTS) * (len(HOSTS) - 1)
        assert installed.isdisjoint(derived)

    def _namespace(self, name: str) -> str:
        return f"{self.hosts.lab.root()}/proc/{self.hosts.started[name][1]}/ns/net"


def _derivable_keys(
    key_file: bytes, sealed: shared.SharedKeys, hosts: Iterable[shared.SharedHost]
) -> Iterator[bytes]:
    """Yield the SA keys without a pair secret, and with every stand-in that needs no host's private key."""
    lines, hosts = parse_keys(key_file), list(hosts)
    secrets = unseal(lines, sealed)
    public = [key for e in hosts for key in (e.pair_key, *(each.key for each in e.epoch_pair_keys)) if key]
    known = [*lines, *map(SecretBytes, (bytes(32), *secrets.values(), *public))]
    pair_secrets = [None, *known, *(PairKey(own).secret_with(key) for own, key in product(known, public))]
    for number, secret in secrets.items():
        epoch = EpochSecret(read_scope(sealed).meta.id, number, SecretBytes(secret))
        for (a, b), pair_secret, fallback in product(permutations(hosts, 2), pair_secrets, (False, True)):
            yield esp_key(epoch, a.id, b.id, pair_secret, fallback=fallback).reveal()


def test_hosts_upgrade_without_loss_and_keep_their_pair_keys(tmp_path: Path) -> None:
    with running(tmp_path, RELEASE) as hosts:
        cluster = Cluster(hosts)
        with cluster.without_loss("upgrade", *HOSTS) as lookups:
            cluster.check()
            for upgraded, asking in (("h1", "h3"), ("h2", "h2")):  # each release's CLI asks for a rotation
                cluster.upgrade(upgraded, lookups)
                cluster.add_process(upgraded, f"new-after-{upgraded}")
                cluster.add_process("h3", f"old-after-{upgraded}")
                cluster.rotate(asking)
                cluster.check()

            cluster.upgrade("h3", lookups)
            cluster.check()

            cluster.rotate("h3")
            cluster.streams.note("the restart of h2")
            hosts.lab.stop("h2", keep_sockets=True)  # as systemd restarts it, so that lookups wait
            hosts.start_workers("h2")
            cluster.add_process("h2", "after-restart")

        with cluster.without_loss("reboot", "h1", "h2"):
            before = hosts.sa_keys("h3")
            hosts.lab.power_off("h3")
            hosts.forget_processes("h3")
            hosts.lab.boot("h3")
            cluster.add_process("h3", "after-reboot")
            assert before.isdisjoint(hosts.sa_keys("h3")), "its sequence numbers start again"
            cluster.rotate("h1")
            cluster.add_process("h3", "after-rotation")
            cluster.check()
