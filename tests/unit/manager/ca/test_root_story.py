"""Root rotations interleaved with random node events: any two nodes trust each other at every step."""

import random
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache

import pytest
from tests.unit import local_raft as local
from tests.unit.manager.cluster.test_root_rotation import A, B, C, begin, cluster, held, run, swarm

from swarmnet.api.v1 import ca_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.identity.certificates import digest_of, is_anchored
from swarmnet.host.node.identity import Identity, new_key, private_pem, signing_request
from swarmnet.manager.ca.authority import Authority, Subject
from swarmnet.manager.ca.roots import issuing, trusted_roots
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.server.bootstrap import note_certificate

NOW = datetime.now(UTC)
STEPS = 500
KEY = new_key()
CSR = signing_request(KEY)
trusts = cache(is_anchored)


class Simulation:
    """A simulated swarm: the managers' state and the identity on each node's disk."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.made = swarm()
        self.identities: dict[str, Identity] = {}
        self.names = 0
        self.ended = 0
        for _ in range(4):
            self.join()

    def issue(self, name: str) -> Identity:
        now = issuing(cluster(self.made.state), held(self.made.state))
        subject = Subject(f"node-{name}", CallerRole.WORKER, "cluster")
        issued = now.authority.issue(CSR, subject, NOW, now.lifetime_s)
        return Identity(issued + now.chain_pem, private_pem(KEY), now.roots_pem)

    def random_node(self) -> str:
        return self.rng.choice(sorted(self.identities))

    def join(self) -> None:
        if len(self.identities) < 6:
            self.names += 1
            name = f"n{self.names}"
            self.identities[name] = self.issue(name)
            node = local.node(
                name, self.names, certificate_root=digest_of(trusted_roots(cluster(self.made.state)))
            )
            local.put(self.made.state, node)

    def leave(self) -> None:
        if len(self.identities) > 2:
            name = self.random_node()
            del self.identities[name]
            local.remove(self.made.state, types.Node, f"node-{name}")

    def follow(self) -> None:
        """Apply the leader's roots on a random node and renew its certificate, sometimes
        crashing in between."""
        name = self.random_node()
        updated = replace(self.identities[name], root_pem=trusted_roots(cluster(self.made.state)))
        killed_between_roots_and_certificate = self.rng.random() < 0.2
        if updated.is_current() or killed_between_roots_and_certificate:
            self.identities[name] = updated
        else:
            self.identities[name] = self.issue(name)

    def report(self, name: str = "") -> None:
        name = name or self.random_node()
        mine = self.identities[name]
        request = ca_pb2.ReportCertificateRequest(
            certificate_pem=mine.certificate_pem.decode(), root_certificate_pem=mine.root_pem.decode()
        )
        now = cluster(self.made.state)
        local.edit(
            self.made.state, types.Node, f"node-{name}", lambda each: note_certificate(each, now, request)
        )

    def run_leader(self) -> None:
        """Run the leader's root rotation loop."""
        before = cluster(self.made.state).root_digest
        run(self.made)
        self.ended += cluster(self.made.state).root_digest != before

    def rotate(self) -> None:
        if self.rng.random() < 0.08:
            begin(self.made, self.rng.choice((A, B, C, Authority.create("cluster", NOW))))

    def check(self) -> None:
        for one in self.identities.values():
            for other in self.identities.values():
                assert trusts(one.certificate_pem, other.root_pem)

    def settle(self) -> None:
        for name in self.identities:
            self.identities[name] = self.issue(name)
            self.report(name)
        self.run_leader()
        for name in self.identities:
            updated = trusted_roots(cluster(self.made.state))
            self.identities[name] = replace(self.identities[name], root_pem=updated)
        self.check()


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.slow
def test_any_two_nodes_trust_each_other_at_every_step(seed: int) -> None:
    simulation = Simulation(seed)
    actions = (
        simulation.follow,
        simulation.report,
        simulation.follow,
        simulation.report,
        simulation.run_leader,
        simulation.join,
        simulation.leave,
    )
    for _ in range(STEPS):
        simulation.rng.choice((*actions, simulation.rotate))()
        simulation.check()
    assert simulation.ended > 0
    simulation.settle()
    now = cluster(simulation.made.state)
    assert not now.HasField("root_rotation")
    assert {each.certificate_root for each in simulation.made.state.all(types.Node)} == {now.root_digest}
