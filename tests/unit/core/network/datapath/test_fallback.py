"""Plans for the fallback to ESP in UDP."""

from dataclasses import replace

import pytest
from tests.unit.datapath_cases import ROLES, desired, live, network, peer

from swarmnet.core.network.datapath.desired import Desired, Fallback
from swarmnet.core.network.datapath.layout import Layout, LayoutCache, layout
from swarmnet.core.network.datapath.plan import DropSa, PutPolicy, PutSa, plan
from swarmnet.core.network.keys.epochs import Role, epochs
from swarmnet.worker.network.report import installed, sending

NONE, READY, SENDING = Fallback


def state(fallback: Fallback, roles: tuple[tuple[int, Role], ...] = ROLES["stable"]) -> Desired:
    """Return a network with two peers, of which the first has this state of the fallback."""
    net, peers = network(), (replace(peer(2), fallback=fallback), peer(3))
    return desired(replace(net, peers=peers, epochs=epochs(net.id, live(net.id, roles)), mtu=1400))


def laid(wanted: Desired) -> Layout:
    return layout(wanted, 1500)


def steps(before: Desired, after: Desired) -> list[type]:
    return [type(each) for each in plan(laid(after), laid(before))]


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (NONE, READY, [PutSa, PutSa]),
        (NONE, SENDING, [PutSa, PutSa, PutPolicy]),
        (READY, SENDING, [PutPolicy]),
        (SENDING, NONE, [PutPolicy]),
        (READY, NONE, []),
    ],
)
def test_switching_removes_no_sa(before: Fallback, after: Fallback, expected: list[type]) -> None:
    assert steps(state(before), state(after)) == expected


def test_every_sa_has_its_own_key() -> None:
    assert len({sa.fingerprint for sa in laid(state(READY, ROLES["prepared"])).sas.values()}) == 12


def test_fallback_sas_outlive_their_policy_and_end_with_their_epoch() -> None:
    expected = 6 * [PutSa] + 2 * [PutPolicy] + 6 * [DropSa]
    assert steps(state(SENDING), state(SENDING, ROLES["retired"])) == expected


def test_idle_fallback_sas_are_removed_before_their_native_sas_get_new_keys() -> None:
    assert steps(state(READY), replace(state(NONE), node_id="another")) == 2 * [DropSa] + 4 * [PutSa]


def test_explicit_encapsulation_has_no_fallback() -> None:
    assert laid(replace(state(SENDING), encap=True)) == laid(replace(state(NONE), encap=True))


def test_fallback_never_takes_the_spi_of_another_live_epoch() -> None:
    cache, roles = LayoutCache(), ((1, Role.CURRENT), (9, Role.NEXT))
    cache.of(state(SENDING), 1500)
    assert cache.of(state(SENDING, roles), 1500) == laid(state(NONE, roles))


def test_epoch_is_acknowledged_across_transports_once_its_fallback_sas_exist() -> None:
    wanted = state(SENDING)
    (net,) = wanted.networks
    assert installed(wanted, net, laid(wanted), laid(state(NONE))) == ()
    assert installed(wanted, net, laid(wanted), laid(wanted)) == (1,)
    assert sending(wanted, net, laid(wanted), (1,)) == 1
