"""A stepwise simulation of key rotation on one network, with a few workers and a leader that may die.

The real code runs for the key manager on a State, acknowledgements, assignments and registration, and for
each worker's agent, data path, ledger and sealer, on a fake kernel (fake_kernel.py). Simulated are Raft (a
commit is one step), gRPC (a session is two queues, emptied when it breaks) and the orchestrator.

These invariants are checked after every event and before every change to any kernel:

  epochs      at most three are live, ascending, exactly one current; at most three in any kernel
  switch      an epoch becomes current only when every holder that is up can receive it, in ESP and gossip
  sending     no worker sends with an SA that its peer lacks; no policy refers to a missing SA
  numbers     no sequence number is sent twice under one key, across any restarts
  pairs       an SA's key includes the pair secret; no pair key
              changes under traffic; when stable, a worker has no pair keys of other epochs
  secrets     the managers keep exactly one secret for each live epoch, and no others
"""

from collections import deque
from dataclasses import dataclass, field
from itertools import permutations
from pathlib import Path

from tests.sim.rotation_worker import Killed, SimWorker
from tests.support.assignments import message_of
from tests.unit import local_raft as local

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.limits import MAX_LIVE_EPOCHS
from swarmnet.core.network.datapath.xfrm import Direction, Policy, Sa, SaId, fingerprint
from swarmnet.core.network.endpoints import mac_of
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.keys.derivation import EpochSecret, esp_key, spi, split_spi
from swarmnet.core.network.keys.entitlement import entitled
from swarmnet.core.network.keys.epoch_pair_keys import decode
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.network.keys.standing import up
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import Transaction
from swarmnet.core.text.timestamps import stamp
from swarmnet.manager.dispatcher.assignment import Assignments
from swarmnet.manager.dispatcher.registration import register
from swarmnet.manager.network.acks import Acknowledgements
from swarmnet.manager.network.keymanager import KeyManager, rekey_after_silence, request_rotation

NET = "net-net"
INDEX, PORT = 1, 20001
_ROUNDS = 400
_NEVER = 1 << 62
_TICK_S = 1e-6
"""The least step of the clock, so that it advances even if the remaining wait is below float precision."""
_PACKETS = 1000
"""The number of packets sent through each policy between any two kernel changes."""


class Violated(AssertionError):
    """An invariant does not hold."""


def _require(holds: object, what: str) -> None:
    if not holds:
        raise Violated(what)


@dataclass
class Session:
    """The messages in flight on a worker's session: assignments with their state index, and reports.

    `last_assignment` and `last_report` are the latest ones sent.
    """

    down: deque[tuple[int, dispatcher.Assignment]] = field(default_factory=deque)
    up: deque[dispatcher.KeyReport] = field(default_factory=deque)
    last_assignment: dispatcher.Assignment | None = None
    last_report: dispatcher.KeyReport | None = None


class World:
    """The simulated swarm. Each public method is one event.

    A node that has just come back or regained its entitlement is `catching_up` until it has applied the
    managers' decisions up to that point, because the others continued without it.
    """

    def __init__(self, folder: Path, names: tuple[str, ...] = ("w1", "w2")) -> None:
        self.state, self.now = new_state(), local.NOW
        self.workers = {name: SimWorker(name, n, folder / name) for n, name in enumerate(names, 1)}
        self.sessions: dict[str, Session] = {}
        self.returned_at: dict[str, int] = {}
        self.catching_up: dict[str, int] = {}
        """For each worker, the state index whose assignment it must apply to have caught up."""
        self.known_peers: set[tuple[str, str]] = set()
        """Pairs (a, b) where a has applied an assignment with b as its peer, and neither was away since."""
        self.restarted: set[str] = set()
        """The workers that restarted, whose gossip has no keys until the next assignment."""
        self.replaced: set[str] = set()
        """The workers with a new pair key. Peers cannot talk to them until they learn it."""
        self._rejoined: set[str] = set()
        """The workers whose key for a live epoch changed, with the same effect."""
        self._selected: dict[str, set[SaId]] = {}
        """The SAs that each worker's outbound policies selected at the last check."""
        self._secrets: dict[int, bytes] = {}
        self._used: dict[bytes, list[range]] = {}
        manager = types.Node(
            meta=types.Meta(id="node-m1"), role=types.ROLE_MANAGER, key_derivation=types.KEY_DERIVATION_GOSSIP
        )
        keys = {name: worker.pair_key.public for name, worker in self.workers.items()}
        nodes = [manager, *(local.node(name, n, pair_key=keys[name]) for n, name in enumerate(names, 1))]
        tasks = [_task(name) for name in names]
        local.fill(
            self.state,
            *nodes,
            local.network("net", index=INDEX),
            *tasks,
            version=CURRENT,
        )
        self._new_leader()
        for worker in self.workers.values():
            worker.kernel.before = lambda _: self.check_kernels()

    # The managers

    def _new_leader(self) -> None:
        self.acks = Acknowledgements(self.state)
        self.keys = KeyManager(self.acks)
        self.sessions.clear()

    def leader_dies(self) -> None:
        """Replace the leader. All sessions and received reports are lost."""
        self._new_leader()

    def plan(self) -> float | None:
        """Run and commit one pass of the key manager."""
        return self._commit(lambda t: self.keys.plan(t, self.now))

    def plan_and_die(self) -> None:
        """Run a pass of the key manager, and replace the leader before it is committed."""
        self.keys.plan(Transaction(self.state), self.now)
        self.leader_dies()

    def rotate(self) -> None:
        self._commit(lambda t: request_rotation(t, [NET], "requested"))

    def roll_back(self, snapshot: bytes) -> None:
        self.state.restore(snapshot)
        self._new_leader()

    def pass_time(self, seconds: float) -> None:
        self.now += seconds

    def silent(self, name: str) -> None:
        """Mark a worker without a session as down, as after three missed heartbeats."""
        if name not in self.sessions:
            local.edit(
                self.state, types.Node, _id(name), lambda n: setattr(n, "state", types.NODE_STATE_DOWN)
            )
            self._went_away(name)

    def orphan(self, name: str) -> None:
        """Request the rotation that follows the replacement of some other task of a down worker."""
        if self._is_down(name):
            self._commit(lambda t: rekey_after_silence(t, [NET], self.now))

    def _is_down(self, name: str) -> bool:
        node = self.state.get(types.Node, _id(name))
        return node is not None and node.state == types.NODE_STATE_DOWN

    def has_tunnel(self, one: str, other: str) -> bool:
        """Report whether each of two kernels can decrypt what the other sends."""
        for sender, receiver in permutations((one, other)):
            policy = self._policy(sender, receiver)
            id_ = SaId(self.workers[receiver].address, policy.spi if policy else 0)
            outbound, inbound = self._sas(sender).get(id_), self._sas(receiver).get(id_)
            if outbound is None or inbound is None or outbound.fingerprint != inbound.fingerprint:
                return False
        return True

    def _went_away(self, name: str) -> None:
        self.catching_up[name] = _NEVER
        self.known_peers = {pair for pair in self.known_peers if name not in pair}

    def _add_peers(self, name: str, index: int, assignment: dispatcher.Assignment) -> None:
        ids = {peer.node_id for each in assignment.networks for peer in each.peers}
        for other in self.workers:
            if _id(other) in ids and index >= self.returned_at.get(other, 0):
                self.known_peers.add((name, other))

    def _drop_peers(self, name: str, assignment: dispatcher.Assignment) -> None:
        """Forget the worker's peers that an assignment omits. Call this before applying the assignment."""
        ids = {peer.node_id for each in assignment.networks for peer in each.peers}
        self.known_peers -= {(name, other) for other in self.workers if _id(other) not in ids}

    def task_ends(self, name: str) -> None:
        local.report(self.state, f"task-{name}", types.TASK_STATE_SHUTDOWN)

    def task_comes(self, name: str) -> None:
        local.report(self.state, f"task-{name}", types.TASK_STATE_ASSIGNED)
        self._went_away(name)
        if name in self.sessions:
            self._comes_back(name)

    def _comes_back(self, name: str) -> None:
        self.catching_up[name] = self.returned_at[name] = self.state.index

    def _commit(self, decide) -> float | None:  # type: ignore[no-untyped-def]
        before, published = self.current(), self._published()
        live = {each.number for each in self.scope().epochs}
        skipped = self._skipped()
        result: float | None = local.commit(self.state, decide, self.now)
        for _, name in self._skipped() - skipped:
            self.catching_up[name] = max(self.catching_up.get(name, 0), self.state.index)
        for (number, name), key in self._published().items():
            if number in live and published.get((number, name)) != key:
                self._changes_key(name)
        self._check_state()
        if before and self.current() != before:
            self._check_switch()
        return result

    def _skipped(self) -> set[tuple[int, str]]:
        """Return (epoch, worker) for each worker that the rotation to a live epoch continued without."""
        epochs = self.scope().epochs
        return {
            (e.number, name) for e in epochs for name in self.workers if _id(name) in rotation.skipped([e])
        }

    def _published(self) -> dict[tuple[int, str], bytes]:
        """Return the pair keys in the state, by epoch and worker."""
        held, names = self.state.get(store.ScopeSecrets, NET), list(self.workers)
        assert held is not None
        tables = ((number, decode(table)) for number, table in held.pair_keys.items())
        return {(number, names[index - 1]): key for number, table in tables for index, key in table.items()}

    def _changes_key(self, name: str) -> None:
        """Handle a change of a worker's key in a live epoch, which is allowed only if it has no traffic."""
        has_lost_keys = name in self.replaced
        _require(
            has_lost_keys or not self.workers[name].tasks.known, f"a key of {name} changes under traffic"
        )
        self._rejoined.add(name)
        self._went_away(name)
        if name in self.sessions:
            self._comes_back(name)
        self.returned_at[name] = self.state.index

    def _is_joining(self, name: str) -> bool:
        """Report whether the worker is waiting for its keys to be published, and so has no traffic yet."""
        worker, published = self.workers[name], self._published()
        mine = worker.epoch_pair_keys(NET)
        numbers = (each.number for each in self.scope().epochs if each.number in mine)
        waits = any(published.get((number, name)) != mine[number].public for number in numbers)
        return waits and (name in self.replaced or not worker.tasks.known)

    # Sessions

    def register(self, name: str) -> None:
        worker = self.workers[name]
        self.acks.forget(worker.node_id)
        hello = dispatcher.Hello(
            hostname=name,
            gossip_address=f"{worker.address}:7946",
            data_path_address=worker.address,
            capabilities=local.capabilities(images=["host"]),
            pair_key=worker.pair_key.public,
            signing_key=worker.pair_key.signing_key,
        )
        _require(local.commit(self.state, lambda t: register(t, worker.node_id, hello)), "registered")
        self.sessions[name] = Session()
        if name in self.catching_up:
            self._comes_back(name)
        self._report(name)

    def breaks(self, name: str) -> None:
        self.sessions.pop(name, None)

    def push(self, name: str) -> None:
        """Send the latest assignment if it changed, as the dispatcher does."""
        session = self.sessions.get(name)
        node = self.state.get(types.Node, _id(name))
        if session is None or node is None:
            return
        if node.state == types.NODE_STATE_DOWN:
            self.breaks(name)
            return
        assignment = message_of(Assignments(self.state, ()).of(node)).assignment
        if assignment != session.last_assignment:
            session.last_assignment = assignment
            session.down.append((self.state.index, assignment))

    def receive_report(self, name: str, *, twice: bool = False) -> None:
        """Deliver the worker's oldest report in flight to the leader."""
        session = self.sessions.get(name)
        if session is not None and session.up:
            for report in [session.up.popleft()] * (1 + twice):
                self.acks.put(_id(name), report)

    # Workers

    async def deliver(self, name: str, *, killed_after: int | None = None, twice: bool = False) -> None:
        """Deliver and apply the oldest assignment in flight.

        If `killed_after` is given, kill the worker after that many kernel changes.
        """
        session = self.sessions.get(name)
        if session is None or not session.down:
            return
        index, assignment = session.down.popleft()
        worker = self.workers[name]
        worker.kernel.before = self._counting(killed_after)
        self._drop_peers(name, assignment)
        try:
            for _ in range(1 + twice):
                await worker.take(assignment)
        except Killed:
            self.restarted.add(name)
            self.breaks(name)
        else:
            self.restarted.discard(name)
            self._add_peers(name, index, assignment)
            if index >= self.catching_up.get(name, 0):
                self.catching_up.pop(name, None)
            self._report(name)
        finally:
            worker.kernel.before = lambda _: self.check_kernels()

    def _counting(self, killed_after: int | None):  # type: ignore[no-untyped-def]
        left = [killed_after]

        def before(what: str) -> None:
            self.check_kernels()
            if left[0] is not None:
                if left[0] == 0:
                    raise Killed
                left[0] -= 1

        return before

    def restart(self, name: str) -> None:
        """Kill and restart the worker between two assignments."""
        self.workers[name].start()
        self.restarted.add(name)
        self.breaks(name)

    def reboot(self, name: str) -> None:
        self.workers[name].reboot()
        self.restarted.add(name)
        self._went_away(name)
        self.breaks(name)
        self._replaces_pair_key(name)

    def lose_key(self, name: str) -> None:
        """Restart the worker without its pair key file, so that it generates a new key."""
        self.workers[name].replace_pair_key()
        self.restart(name)
        self._went_away(name)
        self._replaces_pair_key(name)

    def _replaces_pair_key(self, name: str) -> None:
        self.replaced.add(name)
        self.returned_at[name] = _NEVER  # until it registers, peers are given its old key

    def _report(self, name: str) -> None:
        session, report = self.sessions.get(name), self.workers[name].report
        if session is not None and report is not None and report != session.last_report:
            session.last_report = report
            session.up.append(report)

    # Invariants

    def scope(self) -> types.KeyScope:
        scope = self.state.get(types.KeyScope, NET)
        assert scope is not None
        return scope

    def current(self) -> int:
        return rotation.number_of(self.scope(), types.EPOCH_ROLE_CURRENT)

    def check(self) -> None:
        self._check_state()
        self.check_kernels()

    def _check_state(self) -> None:
        scope = self.scope()
        numbers = [each.number for each in scope.epochs]
        _require(len(numbers) <= MAX_LIVE_EPOCHS, f"{numbers} are live")
        _require(numbers == sorted(set(numbers)), f"{numbers} do not ascend")
        roles = [each.role for each in scope.epochs]
        _require(roles.count(types.EPOCH_ROLE_CURRENT) == 1, f"roles {roles}")
        held = self.state.get(store.ScopeSecrets, NET)
        assert held is not None
        _require(set(held.secrets) == set(numbers), f"secrets of {set(held.secrets)} are kept for {numbers}")
        for number, secret in held.secrets.items():
            _require(self._secrets.setdefault(number, secret) == secret, f"epoch {number} has two secrets")

    def holders(self) -> list[str]:
        """Return the entitled workers that are up, which a rotation waits for."""
        ids = entitled(self.state, NET) & up(self.state.all(types.Node))
        return [name for name in self.workers if _id(name) in ids]

    def _check_switch(self) -> None:
        number = self.current()
        for name in self.holders():
            if name in self.catching_up or self._is_joining(name):
                continue
            worker = self.workers[name]
            if name not in self.restarted:
                _require(number in worker.gossip.installed(NET)[0], f"{name} cannot decrypt epoch {number}")
            for other in self.holders():
                if other != name and (name, other) in self.known_peers and not self._is_joining(other):
                    received = self._inbound(name, other, number)
                    _require(received is not None, f"{name} cannot receive epoch {number} of {other}")

    def check_kernels(self) -> None:
        for name, worker in self.workers.items():
            worker.kernel.transmit(_PACKETS, self._used)
            sas = self._sas(name)
            self._check_new_policies(name, sas)
            live = {split_spi(sa.spi)[2] for sa in sas.values()}
            _require(len(live) <= MAX_LIVE_EPOCHS, f"{name} has SAs of epochs {sorted(live)} (mod 16)")
        steady = [name for name in self.holders() if name not in self.catching_up]
        for sender, receiver in permutations(steady, 2):
            self._check_pair(sender, receiver)

    def _check_new_policies(self, name: str, sas: dict[SaId, Sa]) -> None:
        """Check that each SA precedes its policy. Only a worker that is catching up adds both in one pass."""
        policies = self.workers[name].kernel.seen_policies()
        selected = {SaId(e.destination, e.spi) for e in policies if e.direction is Direction.OUT and e.spi}
        new, self._selected[name] = selected - self._selected.get(name, set()), selected
        _require(new <= sas.keys(), f"{name} has installed a policy before its SA")

    def _check_pair(self, sender: str, receiver: str) -> None:
        policy = self._policy(sender, receiver)
        if policy is None or (receiver, sender) not in self.known_peers:
            return  # no traffic yet, or the receiver has not learned of the sender
        if (self.replaced | self._rejoined) & {sender, receiver} and (
            sender,
            receiver,
        ) not in self.known_peers:
            return
        outbound = self._sas(sender).get(SaId(self.workers[receiver].address, policy.spi))
        _require(outbound is not None, f"{sender} has no SA for what it sends to {receiver}")
        inbound = self._sas(receiver).get(SaId(self.workers[receiver].address, policy.spi))
        same = outbound is not None and inbound is not None and outbound.fingerprint == inbound.fingerprint
        same = same or self._is_joining(sender) or self._is_joining(receiver)
        _require(same, f"{sender} sends to {receiver} with an SA that it does not have: {policy.spi:#010x}")

    def _sas(self, name: str) -> dict[SaId, Sa]:
        return {sa.id: sa for sa in self.workers[name].kernel.seen_sas()}

    def _policy(self, sender: str, receiver: str) -> Policy | None:
        address = self.workers[receiver].address
        for policy in self.workers[sender].kernel.seen_policies():
            if policy.direction is Direction.OUT and policy.destination == address:
                return policy
        return None

    def _inbound(self, name: str, other: str, number: int) -> Sa | None:
        """Return the worker's inbound SA from `other` if it has the epoch's key, or else None."""
        index = list(self.workers).index(other) + 1
        sa = self._sas(name).get(SaId(self.workers[name].address, spi(INDEX, index, number)))
        secret = EpochSecret(NET, number, SecretBytes(self._secrets[number]))
        key = esp_key(secret, _id(other), _id(name), self._pair_secret(name, other, number)).reveal()
        return sa if sa is not None and sa.fingerprint == fingerprint(key) else None

    def _pair_secret(self, name: str, other: str, number: int) -> SecretBytes:
        one, two = self.workers[name], self.workers[other]
        published = self._published()
        own = self._private(name).get(published.get((number, name), b""), one.pair_key)
        return own.secret_with(published.get((number, other), two.pair_key.public))

    def _private(self, name: str) -> dict[bytes, PairKey]:
        return {each.public: each for each in self.workers[name].epoch_pair_keys(NET).values()}

    # Convergence

    async def settles(self) -> None:
        """Run without faults until all workers are registered and every rotation has finished."""
        for _ in range(_ROUNDS):
            before = self.state.index
            for name in self.workers:
                if name not in self.sessions:
                    self.register(name)
                self.push(name)
                await self.deliver(name)
                self.receive_report(name)
            due = self.plan()
            self.check()
            if self.state.index == before and not any(s.down or s.up for s in self.sessions.values()):
                scope = self.scope()
                if (
                    scope.phase == rotation.STABLE
                    and not any(map(self._is_joining, self.holders()))
                    and not (scope.again or scope.deferred_for)
                    and len(self.sessions) == len(self.workers)
                ):
                    self.check_at_rest()
                    return
                self.now = max(self.now, due or self.now) + _TICK_S
        raise Violated(f"rotation never finished: {self.scope()}")

    def check_at_rest(self) -> None:
        """Check the stable state: one epoch, one SA per direction and pair, and policies that use it."""
        _require(
            [each.number for each in self.scope().epochs] == [self.current()], "more than one epoch is live"
        )
        ids = entitled(self.state, NET)
        _require(not self.scope().epochs[0].missed_by, "a worker that has the key still counts as cut off")
        for name, worker in self.workers.items():
            others = [each for each in self.workers if each != name and _id(each) in ids]
            pairs = 2 * len(others) if _id(name) in ids else 0
            _require(len(worker.kernel.sas) == pairs, f"{name} has {len(worker.kernel.sas)} SAs, not {pairs}")
            kept = worker.epoch_pair_keys(NET).keys()
            _require(
                kept <= ({0, self.current()} if _id(name) in ids else set()), f"{name} keeps keys {kept}"
            )
            _require(
                bool(worker.tasks.known) == (_id(name) in ids), f"{name} runs {list(worker.tasks.known)}"
            )
            for other in others if pairs else ():
                _require(self._inbound(name, other, self.current()) is not None, f"{name} lacks {other}'s SA")
                policy = self._policy(name, other)
                used = split_spi(policy.spi)[2] if policy is not None else None
                _require(used == self.current() % 16, f"{name} sends to {other} with epoch {used}")


def _id(name: str) -> str:
    return f"node-{name}"


def _task(name: str) -> types.Task:
    ip = f"10.0.1.{name.removeprefix('w')}0"
    return types.Task(
        meta=types.Meta(id=f"task-{name}"),
        node_id=_id(name),
        state=types.TASK_STATE_RUNNING,
        desired_state=types.TASK_STATE_RUNNING,
        state_at=stamp(local.NOW),
        spec=types.ServiceSpec(name="web", image="host", networks=[NET]),
        attachments=[types.Attachment(network_id=NET, address=f"{ip}/24", mac=mac_of(ip))],
    )
