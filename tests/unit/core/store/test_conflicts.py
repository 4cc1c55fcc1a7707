"""Preconditions on absence: of two conflicting concurrent transactions, the second is rejected."""

from collections.abc import Callable

import pytest
from tests.unit import local_raft as local

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.identity.clients import add_client
from swarmnet.core.orchestrator.references import services_using
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import TABLES, Applied, Rejected, State, Transaction
from swarmnet.core.text.timestamps import stamp

Decision = Callable[[Transaction], None]


def create(name: str, *networks: str, port: int = 0) -> Decision:
    """Return a transaction function that creates a service whose name and port must be free."""

    def decide(transaction: Transaction) -> None:
        assert services_using(transaction, "name", name) == []
        made = local.service(name, networks=networks)
        if port:
            assert services_using(transaction, "port", f"0/{port}") == []
            made.spec.endpoint.ports.add(published=port)
        for network_id in networks:
            assert transaction.get(types.Network, network_id) is not None
        transaction.put(made)

    return decide


def remove_network(transaction: Transaction) -> None:
    """Remove a network that no service may be using."""
    assert services_using(transaction, "network", "net-a") == []
    network = transaction.get(types.Network, "net-a")
    assert network is not None
    transaction.remove(network)


def give_task(transaction: Transaction) -> None:
    transaction.put(
        types.Task(
            meta=types.Meta(id="task"),
            node_id="node-w1",
            state=types.TASK_STATE_ASSIGNED,
            spec=types.ServiceSpec(networks=["net-a"]),
        )
    )


def rekey(transaction: Transaction) -> None:
    transaction.require_no_new_endpoint("node-w1")
    transaction.put(local.network("asked"))


def take_name(name: str, id_: str) -> Decision:
    """Return a transaction function that gives a node a name that must be free."""

    def decide(transaction: Transaction) -> None:
        assert transaction.with_name(types.Node, name) == []
        transaction.put(types.Node(meta=types.Meta(id=id_), hostname=name))

    return decide


def make_client(id_: str) -> Decision:
    return lambda transaction: add_client(transaction, types.Client(id=id_, name="alice"), local.NOW)


def commit_concurrently(state: State, *decisions: Decision) -> list[bool]:
    """Run all transactions before committing any, and return which ones were applied."""
    decided = [Transaction(state) for _ in decisions]
    for decide, transaction in zip(decisions, decided, strict=True):
        decide(transaction)
    outcomes = []
    for transaction in decided:
        command = transaction.command(stamp(local.NOW))
        assert command is not None
        outcomes.append(state.apply(state.index + 1, command.SerializeToString()))
    return [isinstance(each, Applied) for each in outcomes]


@pytest.fixture
def state() -> State:
    made = new_state()
    cluster = types.Cluster(meta=types.Meta(id="cluster"), cluster_version=CURRENT)
    local.put(made, cluster, local.network("a"), local.node("w1", 1))
    return made


@pytest.mark.parametrize(
    ("decisions", "outcomes"),
    [
        ((create("web"), create("web")), [True, False]),
        ((create("web"), create("db")), [True, True]),
        ((create("web", port=80), create("db", port=80)), [True, False]),
        ((create("web", port=80), create("db", port=81)), [True, True]),
        ((create("web", "net-a"), create("db", "net-a")), [True, True]),
        ((create("web", "net-a"), remove_network), [True, False]),
        ((remove_network, create("web", "net-a")), [True, False]),
        ((give_task, rekey), [True, False]),
        ((create("web"), rekey), [True, True]),
        ((take_name("w7", "a"), take_name("w7", "b")), [True, False]),
        ((take_name("w7", "a"), take_name("w8", "b")), [True, True]),
        ((make_client("a"), make_client("b")), [True, False]),
        ((make_client("a"), create("web")), [True, True]),
    ],
)
def test_second_transaction_commits_only_if_it_does_not_conflict(
    state: State, decisions: tuple[Decision, ...], outcomes: list[bool]
) -> None:
    assert commit_concurrently(state, *decisions) == outcomes


def test_concurrent_creations_rarely_conflict(state: State) -> None:
    """A few names hash to the same conflict row."""
    taken = commit_concurrently(state, *(create(f"s{number}", "net-a") for number in range(100)))
    assert taken.count(True) > 90


def test_precondition_count_does_not_grow_with_the_state(state: State) -> None:
    local.put(state, *(local.service(f"s{number}") for number in range(100)))
    transaction = Transaction(state)
    create("web", "net-a", port=80)(transaction)
    command = transaction.command(stamp(local.NOW))
    assert command is not None
    assert len(command.preconditions) == 4
    assert all(each.id and each.kind in TABLES.values() for each in command.preconditions)


def snapshot_of_release_0_1(raw: bytes) -> store.Snapshot:
    """Return the snapshot of a command in which conflict rows are plain objects, as in format 1."""
    command, kept = store.Command.FromString(raw), store.Snapshot()
    for change in command.changes:
        kept.objects.add().CopyFrom(change)
        getattr(kept.objects[-1], change.WhichOneof("object") or "").meta.version = 7
    return kept


def test_conflict_rows_survive_a_snapshot_by_release_0_1(state: State) -> None:
    transaction = Transaction(state)
    create("web")(transaction)
    command = transaction.command(stamp(local.NOW))
    assert command is not None
    taken_over = new_state()
    taken_over.restore(snapshot_of_release_0_1(command.SerializeToString()).SerializeToString())
    late = Transaction(state)
    services_using(late, "name", "web")
    late.put(local.network("late"))
    decided = late.command(stamp(local.NOW))
    assert decided is not None
    assert isinstance(taken_over.apply(8, decided.SerializeToString()), Rejected)
    assert list(taken_over.all(store.ScopeSecrets)) == []


def test_snapshot_includes_conflict_rows(state: State) -> None:
    late = Transaction(state)
    create("web")(late)
    local.commit(state, create("web"))
    copy = new_state()
    copy.restore(state.freeze()())
    command = late.command(stamp(local.NOW))
    assert command is not None
    assert isinstance(copy.apply(copy.index + 1, command.SerializeToString()), Rejected)
