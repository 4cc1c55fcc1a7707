"""Performs steps in a lab, and checks the invariants during and after each."""

import socket
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from tests.explore.driver.prober import SECRET
from tests.explore.driver.wire import Wire
from tests.faults.store import model, tampering
from tests.faults.store.hosts import NETWORK, Hosts, new_key
from tests.faults.store.judge import Probe, Situation, misplaced
from tests.faults.store.model import CONTAINERS, HOSTS, IP_RANGE, MEMBERS, PROCESS, SUBNET, State, Step
from tests.faults.store.plan import FAULTS
from tests.faults.store.probes import Probes, serve_no_names
from tests.faults.store.store import Store
from tests.support.waiting import eventually

from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.errors import SwarmnetError
from swarmnet.lab import Lab

_SHOWN: Final = 12


class Broken(Exception):
    """An invariant does not hold."""

    def __init__(self, invariant: str, problems: list[str]) -> None:
        more = [f"and {len(problems) - _SHOWN} more"] * (len(problems) > _SHOWN)
        super().__init__("\n  ".join([f"{invariant}:", *problems[:_SHOWN], *more]))


class _Wire(Wire):
    def inspect(self, packet: bytes) -> None:
        """Also find a ping that has left its container without the tunnel."""
        if packet[9] == socket.IPPROTO_ICMP and packet[20] in (0, 8) and SECRET in packet:
            self.problems.append(f"plaintext ping from {socket.inet_ntoa(packet[12:16])}")
        super().inspect(packet)


class Episode:
    def __init__(self, lab: Lab, folder: Path, kind: str, limit_s: float, *, encrypted: bool) -> None:
        self._lab, self._limit_s, self._is_encrypted = lab, limit_s, encrypted
        self._bridge = f"{lab.host(HOSTS[0]).address.rpartition('.')[0]}.1"
        self._probes, self._wire = Probes(), _Wire()
        self.store = Store(lab, folder, kind, self._probes)
        self._hosts = Hosts(lab, folder, self.store, self._bridge)
        self._situation = Situation(State(), {})
        self._history: dict[tuple[str, bytes], None] = {}
        """Every record that a check has seen."""
        self._planted: dict[str, bytes] = {}
        """The records that the test has written, and that the hosts must remove."""
        self._counts: Counter[str] = Counter()

    @property
    def state(self) -> State:
        return self._situation.state

    def counts(self) -> dict[str, int]:
        self._counts["frames that the capture dropped"] += self._wire.take_drops()
        return {**self._counts, **self._probes.counts, "ESP packets": self._wire.encrypted_packets}

    def start(self) -> None:
        if self._is_encrypted:
            self._wire.capture()
        serve_no_names(self._bridge)
        self.store.start(*MEMBERS)
        self._hosts.start()
        options = (f"--subnet={SUBNET}", f"--ip-range={IP_RANGE}", *["--opt=encrypted"] * self._is_encrypted)
        self._hosts.swarmnet(HOSTS[0], "network", "create", "--attachable", *options, NETWORK)
        for host in HOSTS:
            self._hosts.await_network(host)
            self._hosts.compose(self.state, host, "up", "--detach")
        self._hosts.attach_process()
        self._check(self.state)

    def perform(self, step: Step) -> None:
        new = model.after(self.state, step)
        during = replace(self.state, left_behind=self.state.left_behind or new.left_behind)
        touched = model.touched(self.state, step) | (self.state.lingering - new.lingering)
        silent = frozenset(model.may_be_silent(step))
        ends_outage = self.state.has_outage and not new.has_outage
        self._expect(Situation(during, self._situation.endpoints, frozenset(touched), silent, ends_outage))
        for act in (self._command, self._host_fault, self._store_fault, self._tamper):
            act(step, new)
        self._check(new)
        self._counts.update(steps=1, faults=int(step.verb in FAULTS))

    def finish(self) -> None:
        self._await_status()
        self._expect(Situation(self.state, {}))
        if self._is_encrypted and not self._wire.encrypted_packets:
            raise Broken("the wire", ["the capture has no ESP"])

    def describe(self) -> str:
        """Return what the hosts and the store report, for reading a failure."""
        lines = [str(self._situation)]
        for host in filter(self._lab.is_on, HOSTS):
            docker = f"docker -H {self._hosts.engines[host].url}"
            state = "{{.Name}} {{.State.Status}} {{.State.Pid}} {{.State.Error}}"
            script = f"swarmnet status; swarmnet key ls; {docker} inspect -f '{state}' $({docker} ps -aq)"
            lines += [f"--- {host}", self._lab.run(host, ["sh", "-c", f"exec 2>&1; {script}"]).stdout]
        with suppress(SwarmnetError, StopIteration):
            lines += ["--- store", *(f"{key} {value!r}" for key, value in sorted(self.store.read().items()))]
        return "\n".join(lines)

    def _await_status(self) -> None:
        for host in HOSTS:
            self._until(f"`swarmnet status` passes on {host}", lambda each=host: self._status(each))

    def _status(self, host: str) -> list[str]:
        done = self._lab.run(host, ["swarmnet", "status"])
        return [done.stdout + done.stderr] * bool(done.returncode)

    # The steps.
    def _command(self, step: Step, new: State) -> None:
        hosts = self._hosts
        match step:
            case "restart" | "stop" | "start", (host, name):
                hosts.compose(new, host, step.verb, name)
            case "recreate", (host, name):
                hosts.compose(new, host, "up", "--detach", "--force-recreate", name)
            case "scale", (host, name, _):
                hosts.compose(new, host, "up", "--detach", "--no-recreate", name)
            case "down", (host,):
                hosts.compose(new, host, "down")
            case "up", (host,):
                hosts.compose(new, host, "up", "--detach")
            case "reattach", _:
                hosts.end_process()
                self._attach_process()
            case "rotate", (host,):
                self._rotate(host)
            case "replace-key", _:
                self._replace_key()

    def _host_fault(self, step: Step, new: State) -> None:
        match step:
            case "worker-restart" | "worker-kill" | "worker-absence", (host,):
                self._restart_worker(host, step.verb)
            case "engine-restart", (host,):
                self._hosts.engines[host].stop()
                self._hosts.engines[host].start(self._limit_s)
            case "power-off", (host,):
                self._hosts.power_off(host)
            case "boot", (host,):
                self._lab.boot(host)
                self._hosts.engines[host].start(self._limit_s)
                if host == CONTAINERS[PROCESS].host:
                    self._hosts.await_store([host])
                    self._attach_process()
            case "cut-off", (host,):
                self._lab.partition([host], MEMBERS)
                self._await_silence(host)
            case "reconnect", _:
                self._lab.heal()

    def _store_fault(self, step: Step, new: State) -> None:
        match step:
            case "member-off", (member,):
                self.store.power_off(member)
                self.store.await_members()
            case "member-on", (member,):
                self.store.start(member)
            case "member-restart", (member,):
                self._restart_members(member)
            case "rolling-restart", _:
                self._restart_members(*MEMBERS)
            case "renew", _:
                self.store.renew_certificates()
                self._restart_members(*MEMBERS)
            case "store-off", _:
                self.store.power_off(*MEMBERS)
            case "store-on", _:
                self.store.start(*MEMBERS)

    def _tamper(self, step: Step, new: State) -> None:
        match step:
            case "delete-one", (kind, choice):
                self.store.write(tampering.deleted(self.store.read(), choice, kind))
            case "delete-some", (choice,):
                self.store.write(tampering.deleted(self.store.read(), choice))
            case "delete-all", _:
                self.store.delete_all()
            case "forge", (kind, choice):
                self._plant(tampering.forged(self.store.read(), kind, choice, self._bridge))
            case "replay", (kind, choice):
                self._plant(tampering.replayed(self.store.read(), list(self._history), kind, choice))

    def _plant(self, changes: dict[str, bytes]) -> None:
        before = self.store.read()
        self._planted = {key: value for key, value in changes.items() if before.get(key) != value}
        print(f"  writes {', '.join(changes)}{'' if self._planted else ', unchanged'}", flush=True)
        self.store.write(changes)

    def _attach_process(self) -> None:
        """Attach a new process, once its predecessor's name is free."""

        def claims() -> list[str]:
            return [f"{key} is still claimed" for key in self.store.read() if key.endswith(f"/{PROCESS}")]

        self._until("an ended process frees its name", claims)
        self._hosts.attach_process()

    def _rotate(self, host: str) -> None:
        if self._is_encrypted:
            self._hosts.swarmnet(host, "key", "rotate")
            self._counts["rotations"] += 1

    def _replace_key(self) -> None:
        """Follow "Replace the key file's key" in docs/store-mode.md."""
        old, new = self._hosts.key, new_key()
        for keys in ([old, new], [new, old], [new]):
            if old not in keys:
                self._rotate(HOSTS[0])
            for host in HOSTS:
                self._hosts.write_keys(host, keys)
                self._restart_worker(host, "worker-restart")
            self._await_status()
        self._hosts.key = new

    def _restart_worker(self, host: str, verb: str) -> None:
        with self._without_worker(host):
            end = self._lab.kill if verb == "worker-kill" else self._lab.stop
            end(host, keep_sockets=verb == "worker-restart")
            if verb == "worker-absence":
                self._await_silence(host)
            self._hosts.start_worker(host)

    @contextmanager
    def _without_worker(self, host: str) -> Iterator[None]:
        """Excuse the lookups on the host until each of its containers has had its first answer."""
        situation = self._situation
        self._expect(replace(situation, without_worker=host))
        yield
        probes = [Probe("lookup", each, each.name) for each in situation.steady() if each.host == host]
        self._until(f"the worker of {host} answers lookups", lambda: self._mistakes(situation, probes))
        self._expect(situation)

    def _restart_members(self, *members: str) -> None:
        for each in members:
            self.store.stop(each)
            self.store.start(each)
        self.store.await_members()

    def _await_silence(self, host: str) -> None:
        self._until(f"the lease of {host} expires", lambda: [host] * (host in _present(self.store.read())))

    # The checks.
    def _expect(self, situation: Situation) -> None:
        self._probes.expect(situation)
        self._situation = situation
        self._raise_continuous()

    def _raise_continuous(self) -> None:
        if self._wire.problems:
            raise Broken("the wire carries only ciphertext", self._wire.problems)
        if self._probes.mistakes:
            raise Broken("untouched containers lose no probe", sorted(self._probes.mistakes))

    def _until(self, invariant: str, find_problems: Callable[[], list[str]]) -> None:
        """Wait until there are no problems, or raise the last ones."""
        problems: list[str] = []

        def holds() -> bool:
            self._raise_continuous()
            try:
                problems[:] = find_problems()
            except SwarmnetError as error:  # the store may be electing a leader
                problems[:] = [error.message]
            return not problems

        try:
            eventually(holds, timeout_s=self._limit_s, every_s=0.5, failure=TimeoutError)
        except TimeoutError:
            raise Broken(f"not within {self._limit_s:.0f} s: {invariant}", problems) from None

    def _check(self, state: State) -> None:
        """Wait until the step has taken effect everywhere. From then on, all containers are untouched."""
        before = now = self._situation

        def containers() -> list[str]:
            nonlocal now
            endpoints = {name: before.endpoints[name] for name in state.lingering}
            running = {each.name: each for host in state.hosts() for each in self._hosts.endpoints(host)}
            now = Situation(state, endpoints | running)
            return [*misplaced(before, now), *(f"{each} still runs" for each in endpoints.keys() & running)]

        self._until("the containers run with the right addresses", containers)
        if not state.is_store_down:
            self._until("the store has all records", lambda: list(self._store_problems(now)))
            self._hosts.await_store([each for each in HOSTS if state.has_store(each)])
        probes = list(now.complete())
        self._until("all hosts reach and resolve what runs", lambda: self._mistakes(now, probes))
        self._until("published ports answer", lambda: list(self._closed_ports(now)))
        self._expect(now)

    def _mistakes(self, situation: Situation, probes: list[Probe]) -> list[str]:
        answers = self._probes.once(situation, probes)
        return list(filter(None, map(situation.mistake, probes, answers, strict=True)))

    def _store_problems(self, situation: Situation) -> Iterator[str]:
        records, state = self.store.read(), situation.state
        yield from (f"{key} is still the test's" for key, e in self._planted.items() if records.get(key) == e)
        kinds = Counter(key.partition("/")[0] for key in records)
        least = {"networks": 1, "hosts": len(HOSTS), "names": PROCESS in state.running()}
        least |= dict.fromkeys(("keys", "keeper"), self._is_encrypted)
        yield from (f"{kinds[kind]} records in {kind}" for kind, n in least.items() if kinds[kind] < n)
        present = _present(records)
        yield from (f"{each} has no lease" for each in HOSTS if state.has_store(each) and each not in present)
        claimed = {key.rpartition("/")[2] for key in tampering.of_kind(records, "endpoints")}
        for each in situation.steady():
            if each.address not in claimed and state.has_store(each.host):
                yield f"{each.name} has no record"
        self._history |= dict.fromkeys(each for each in records.items() if each not in self._planted.items())

    def _closed_ports(self, situation: Situation) -> Iterator[str]:
        for each in situation.steady():
            if port := CONTAINERS[each.name].port:
                try:
                    with socket.create_connection((self._lab.host(each.host).address, port), 3) as client:
                        client.sendall(b"GET /hostname HTTP/1.0\r\n\r\n")
                        answer = client.makefile().read()
                except OSError as error:
                    answer = str(error)
                if each.hostname not in answer:
                    yield f"port {port} of {each.host}: {answer}"


def _present(records: tampering.Records) -> set[str]:
    """Return the names of the hosts that hold a lease."""
    hosts = (shared.SharedHost.FromString(records[key]) for key in tampering.of_kind(records, "hosts"))
    return {each.hostname for each in hosts if f"present/{each.index}" in records}
