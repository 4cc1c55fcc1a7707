"""An in-memory swarm of one manager, for testing control loops without Raft, disks or clocks."""

from collections.abc import Callable, Iterable
from typing import TypeVar

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core import abilities
from swarmnet.core.abilities import Ability
from swarmnet.core.compat.version import CURRENT, OLDEST
from swarmnet.core.errors import SwarmnetError
from swarmnet.core.limits import MAX_COMMAND_BYTES
from swarmnet.core.network.keys.derivation import GOSSIP_SCOPE
from swarmnet.core.store.state import Applied, M, State, Transaction
from swarmnet.core.text.timestamps import duration, stamp
from swarmnet.manager.loops.loop import AGAIN, Plan
from swarmnet.manager.network.keymanager import create_scope
from swarmnet.manager.store import Store

T = TypeVar("T")
NOW = 1_700_000_000.0
PERIOD_S = 12 * 3600.0


class LocalRaft:
    """A fake Raft that applies proposals immediately. Each proposal first raises the next of `failures`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.failures: list[SwarmnetError] = []

    async def propose(self, command: bytes, timeout_s: float = 5.0) -> object:
        if self.failures:
            raise self.failures.pop(0)
        return self._store.apply(self._store.state.index + 1, command)

    async def read_barrier(self, timeout_s: float = 5.0) -> None:
        pass


def commit(state: State, decide: Callable[[Transaction], T], now: float = NOW) -> T:
    """Run `decide` in a transaction, apply it, and return the result."""
    transaction = Transaction(state)
    result = decide(transaction)
    if (command := transaction.command(stamp(now))) is not None:
        apply(state, command.SerializeToString())
    return result


def apply(state: State, command: bytes) -> Applied:
    assert len(command) <= MAX_COMMAND_BYTES
    outcome = state.apply(state.index + 1, command)
    assert isinstance(outcome, Applied), outcome
    return outcome


def settle(state: State, *plans: Plan, now: float = NOW) -> float | None:
    """Run the plans in turn until none changes the state. Return the earliest time at which one is due."""
    for _ in range(500):
        before = state.index
        due = [commit(state, lambda t, plan=plan: plan(t, now), now) for plan in plans]  # type: ignore[misc]
        if state.index == before and AGAIN not in due:
            return min((each for each in due if each is not None), default=None)
    raise AssertionError("the plans do not converge")


def put(state: State, *objects: object) -> None:
    def decide(transaction: Transaction) -> None:
        for item in objects:
            transaction.put(item)  # type: ignore[arg-type]

    commit(state, decide)


def edit(state: State, kind: type[M], id_: str, change: Callable[[M], object]) -> None:
    """Change one object in place, as its own transaction."""

    def decide(transaction: Transaction) -> None:
        stored = transaction.get(kind, id_)
        assert stored is not None
        changed = transaction.edit(stored)
        change(changed)
        transaction.put(changed)

    commit(state, decide)


def remove(state: State, kind: type[M], id_: str) -> None:
    def decide(transaction: Transaction) -> None:
        stored = transaction.get(kind, id_)
        assert stored is not None
        transaction.remove(stored)

    commit(state, decide)


def capabilities(*rows: types.HostAbility, **fields: object) -> types.NodeCapabilities:
    """Return the report of a current worker that has every ability, except as `rows` say."""
    made = types.NodeCapabilities(**{"cluster_version": CURRENT, **fields})  # type: ignore[arg-type]
    abilities.report([each.row_in(rows) or each.present() for each in Ability], made)
    return made


def set_ability(worker: types.Node, row: types.HostAbility) -> None:
    """Replace one row of a worker's report."""
    rows = [row, *(each for each in worker.capabilities.abilities if each.name != row.name)]
    reported = capabilities(*rows)
    for field in ("abilities", "features", "esp", "esp_reason"):
        worker.capabilities.ClearField(field)
    abilities.report(reported.abilities, worker.capabilities)


def node(name: str, index: int, **fields: object) -> types.Node:
    """Return a ready worker with every ability, the image "host" and the ID "node-NAME"."""
    made = types.Node(
        meta=types.Meta(id=f"node-{name}"),
        role=types.ROLE_WORKER,
        hostname=name,
        index=index,
        state=types.NODE_STATE_READY,
        address=f"192.0.2.{index}:7946",
        data_path_address=f"192.0.2.{index}",
        capabilities=capabilities(images=["host"], kernel="6.1", executors=["process"]),
    )
    given = types.Node(**fields)  # type: ignore[arg-type]
    if rows := given.capabilities.abilities:  # these replace the rows of their names
        kept = [each for each in made.capabilities.abilities if each.name not in {row.name for row in rows}]
        del made.capabilities.abilities[:]
        made.capabilities.abilities.extend(kept)
    made.MergeFrom(given)
    return made


def network(name: str, cidr: str = "10.0.1.0/24", index: int = 1, *, encrypted: bool = True) -> types.Network:
    """Return an allocated network with the ID "net-NAME"."""
    return types.Network(
        meta=types.Meta(id=f"net-{name}"),
        name=name,
        driver="overlay",
        scope="swarm",
        encrypted=encrypted,
        subnets=[types.Subnet(cidr=cidr, gateway="")],
        index=index,
        vni=4096 + index,
        port=20000 + index,
    )


def service(name: str, replicas: int = 1, networks: Iterable[str] = (), **spec: object) -> types.Service:
    """Return a replicated service with the image "host" and the ID "svc-NAME"."""
    made = types.ServiceSpec(name=name, image="host", replicas=replicas, networks=networks)
    made.MergeFrom(types.ServiceSpec(**spec))  # type: ignore[arg-type]
    return types.Service(meta=types.Meta(id=f"svc-{name}"), spec=made, spec_version=1)


def fill(state: State, *objects: object, version: int = OLDEST) -> None:
    """Store a cluster with its secrets, these objects, and the key scopes of gossip and all networks.

    `version` is the cluster version.
    """
    put(
        state,
        types.Cluster(
            meta=types.Meta(id="cluster"),
            endpoint_public_key=bytes(32),
            key_rotation_period=duration(PERIOD_S),
            rotation_deadline=duration(300),
            cluster_version=version,
        ),
        store.ClusterSecrets(
            meta=types.Meta(id="cluster"), endpoint_private_key=bytes(range(32)), id_key=bytes(32)
        ),
        *objects,
    )
    scopes = [GOSSIP_SCOPE, *(each.meta.id for each in state.all(types.Network))]
    for scope in scopes:
        commit(state, lambda t, scope=scope: create_scope(t, scope, NOW, PERIOD_S))  # type: ignore[misc]


def set_version(state: State, version: int) -> None:
    edit(state, types.Cluster, "cluster", lambda cluster: setattr(cluster, "cluster_version", version))


def tasks(state: State, *, ended: bool = False) -> list[types.Task]:
    """Return the tasks that have not ended, or all tasks if `ended`."""
    return [t for t in state.all(types.Task) if ended or t.state < types.TASK_STATE_COMPLETE]


def report(state: State, task_id: str, to: types.TaskState.ValueType) -> None:
    """Set a task's state as if its worker had reported it."""
    edit(state, types.Task, task_id, lambda t: setattr(t, "state", to))
