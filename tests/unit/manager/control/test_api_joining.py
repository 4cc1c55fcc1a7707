"""Concurrent joins, and rotation of more key scopes than fit in one Raft command."""

import asyncio
from typing import Any

import pytest
from tests.support.permissive import ignore
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api

from swarmnet.api.v1 import ca_pb2, control_pb2
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT, OLDEST, supported_version
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.orchestrator.constraints import allowed
from swarmnet.core.schema import new_state
from swarmnet.core.text.timestamps import stamp
from swarmnet.host.node.identity import new_key, signing_request
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.ca.tokens import token_of
from swarmnet.manager.server.bootstrap import BootstrapService, Issuer
from swarmnet.manager.store import Store

JOINERS = 50


class SlowRaft(local.LocalRaft):
    """A Raft that yields before each proposal, so that proposals interleave."""

    async def propose(self, command: bytes, timeout_s: float = 5.0) -> object:
        await asyncio.sleep(0)
        return await super().propose(command, timeout_s)


def swarm() -> Store:
    made = Store(new_state(), lambda: local.NOW)
    made.attach(SlowRaft(made))
    local.fill(made.state)
    root = Authority.create("cluster", stamp(local.NOW).ToDatetime())
    local.edit(
        made.state,
        types.Cluster,
        "cluster",
        lambda c: c.MergeFrom(
            types.Cluster(root_certificate_pem=root.root_pem.decode(), root_digest=root.digest)
        ),
    )
    local.edit(
        made.state,
        store.ClusterSecrets,
        "cluster",
        lambda s: s.MergeFrom(
            store.ClusterSecrets(
                root_key_pem=root.key_pem.reveal(),
                worker_token_secret=bytes(range(16)),
                manager_token_secret=bytes(16),
            )
        ),
    )
    return made


async def test_concurrent_joins_get_distinct_indexes() -> None:
    made = swarm()
    service = BootstrapService(made, Issuer(made, list), lambda: b"", refused=ignore)
    secrets = made.state.get(store.ClusterSecrets, "cluster")
    cluster = made.state.cluster()
    assert secrets is not None
    assert cluster is not None
    token = token_of(types.ROLE_WORKER, cluster, secrets).text()
    csr = signing_request(new_key()).decode()
    requests = [
        ca_pb2.IssueCertificateRequest(token=token, csr_pem=csr, hostname=f"w{n}", cluster_version=CURRENT)
        for n in range(JOINERS)
    ]
    await asyncio.gather(*(service.IssueCertificate(each, NO_CONTEXT) for each in requests))
    assert {each.index for each in made.state.all(types.Node)} == set(range(1, JOINERS + 1))


async def joined(made: Store, hostname: str, **fields: Any) -> types.Node:
    """Join a node with a valid token, by default as a worker, and return it."""
    secrets, cluster = made.state.get(store.ClusterSecrets, "cluster"), made.state.cluster()
    assert secrets is not None
    assert cluster is not None
    request = ca_pb2.IssueCertificateRequest(
        token=token_of(fields.get("role", types.ROLE_WORKER), cluster, secrets).text(),
        csr_pem=signing_request(new_key()).decode(),
        hostname=hostname,
        **{"cluster_version": CURRENT} | fields,
    )
    service = BootstrapService(made, Issuer(made, list), lambda: b"", refused=ignore)
    answer = await service.IssueCertificate(request, NO_CONTEXT)
    node = made.state.get(types.Node, answer.node_id)
    assert node is not None
    return node


@pytest.mark.parametrize("role", [types.ROLE_WORKER, types.ROLE_MANAGER])
@pytest.mark.parametrize(
    ("version", "too_old", "step"),
    [
        (OLDEST, 0, "to swarmnet 0.8.0 first, or stop the whole cluster"),
        (OLDEST, OLDEST - 1, "to swarmnet 0.8.0 first, or stop the whole cluster"),
        (CURRENT, OLDEST, "install swarmnet 0.9.0 or later"),
    ],
)
async def test_a_node_below_the_cluster_version_cannot_join(
    role: types.Role.ValueType, version: int, too_old: int, step: str
) -> None:
    made = swarm()
    local.set_version(made.state, version)
    with pytest.raises(FailedPrecondition, match=f"n1 is too old .* {step}"):
        await joined(made, "n1", role=role, cluster_version=too_old)
    assert not list(made.state.all(types.Node))
    assert supported_version(await joined(made, "n1", role=role, cluster_version=version)) == version


async def test_worker_with_a_duplicate_hostname_does_not_match_hostname_constraints() -> None:
    made = swarm()
    first, second, other = [await joined(made, name) for name in ("w1", "w1", "w2")]
    matches = {c: [allowed([c], each) for each in (first, second, other)] for c in CONSTRAINTS}
    assert matches == {
        "node.hostname==w1": [True, False, False],
        "node.hostname!=w1": [False, False, True],
        "node.role==worker": [True, True, True],
    }
    (event,) = (each for each in made.state.all(types.Event) if each.action == "name-taken")
    assert (list(event.nodes), event.subjects[0].name) == ([second.meta.id], "w1")
    request = control_pb2.UpdateNodeRequest(ref=second.meta.id, accept_name=True)
    accepted = await make_api(made, FakeManagers()).UpdateNode(request, NO_CONTEXT)
    assert allowed(["node.hostname==w1"], accepted.node)
    assert "node-name-accept" in {each.action for each in made.state.all(types.Event)}


CONSTRAINTS = ("node.hostname==w1", "node.hostname!=w1", "node.role==worker")


async def test_only_one_of_two_concurrent_joins_owns_a_hostname() -> None:
    made = swarm()
    both = await asyncio.gather(joined(made, "w1"), joined(made, "w1"))
    assert sorted(each.name_taken for each in both) == [False, True]


async def test_manager_and_worker_can_share_a_hostname() -> None:
    made = swarm()
    local.put(made.state, types.Node(meta=types.Meta(id="m"), role=types.ROLE_MANAGER, hostname="host"))
    assert not (await joined(made, "host")).name_taken


async def test_rotation_covers_thousands_of_scopes() -> None:
    made = Store(new_state())
    made.attach(local.LocalRaft(made))
    count = 4000
    local.fill(made.state)

    def put_scopes(first: int) -> None:
        scopes = [
            types.KeyScope(
                meta=types.Meta(id=f"scope-{n:019}"),
                epochs=[types.Epoch(number=1, role=types.EPOCH_ROLE_CURRENT, created_at=stamp(local.NOW))],
                due_at=stamp(local.NOW + local.PERIOD_S),
                phase_started_at=stamp(local.NOW),
            )
            for n in range(first, first + 1000)
        ]
        local.put(made.state, *scopes)

    for first in range(0, count, 1000):
        put_scopes(first)
    api = make_api(made, FakeManagers())
    answer = await api.RotateKeys(control_pb2.RotateKeysRequest(), NO_CONTEXT)
    assert len(answer.scopes) == count + 1
    assert all(each.again for each in made.state.all(types.KeyScope))
