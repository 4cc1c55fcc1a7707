"""A sync's rumors are applied in batches, because each new member has signatures to verify."""

from itertools import pairwise
from math import inf

from tests.sim.cluster import MANAGERS_KEY, Cluster, pair_key

from swarmnet.core.network.gossip.limits import MAX_INVALID_RUMORS, SYNC_BATCH_SIZE
from swarmnet.core.network.gossip.members import Rumor, State
from swarmnet.core.network.gossip.signatures import statement
from swarmnet.core.network.keys.vouchers import vouch
from swarmnet.core.secret import SecretBytes

MANY = 5 * SYNC_BATCH_SIZE


def member(number: int, managers_key: SecretBytes = MANAGERS_KEY) -> Rumor:
    name = f"m{number:04}"
    keys = pair_key(name).public, pair_key(name).signing_key
    voucher = vouch(managers_key, name, *keys)
    message = Rumor(name, f"10.9.{number >> 8}.{number & 255}:7946", 5, State.ALIVE, boot=1, voucher=voucher)
    return message._replace(signature=pair_key(name).sign(statement(message, left=False)))


def test_all_rumors_of_a_sync_are_applied_in_batches() -> None:
    cluster = Cluster(1, 2)
    assert cluster.converges(3.0)
    node = cluster.nodes["n001"]
    core, now = node.core, node.clock.read(cluster.now)
    for rumor in map(member, range(MANY)):
        cluster.nodes["n000"].core._swim.on_rumor(rumor, cluster.now)
    before = len(core.members())
    core._syncer.start("gossip", "n000")
    (request,) = core.take().syncs
    message = core.sync_begun(request.ticket, bytes(16))
    assert message is not None
    core.sync_answered(request.ticket, cluster.nodes["n000"].core.receive_sync(message, bytes(16), 0.0), now)
    known = [before, len(core.members())]
    while core.next_deadline() == -inf:
        core.tick(now)
        known.append(len(core.members()))
    assert known[-1] == before + MANY
    assert max(b - a for a, b in pairwise(known)) <= SYNC_BATCH_SIZE
    assert core.counters().get("dropped_rumor", 0) == 0


def test_dead_rumors_signed_under_a_retired_key_do_not_penalize_the_sender() -> None:
    cluster = Cluster(1, 2)
    assert cluster.converges(3.0)
    incoming, now = cluster.nodes["n001"].core._incoming_rumors, cluster.now
    former = SecretBytes(b"former".ljust(32))
    incoming.apply(
        [member(n, former).in_state(State.DEAD) for n in range(2 * MAX_INVALID_RUMORS)], now, "n000"
    )
    incoming.apply([member(9999)], now, "n000")
    assert "m9999" in cluster.alive("n001")
