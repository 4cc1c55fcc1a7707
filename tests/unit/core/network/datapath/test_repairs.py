"""What a hand undid is told by network, in words."""

from __future__ import annotations

from dataclasses import replace

from tests.unit.datapath_cases import desired, network, task

from swarmnet.core.network.datapath.desired import network_name
from swarmnet.core.network.datapath.layout import Layout, layout
from swarmnet.core.network.datapath.plan import plan
from swarmnet.core.network.datapath.repairs import repairs

ONE, TWO = network(1), network(2, encrypted=False)
WISH = desired(ONE, TWO, sandboxes=(task(1, ONE),))


def told(kernel: Layout) -> dict[str, str]:
    return repairs(plan(layout(WISH, 1500), kernel), WISH.networks)


def test_nothing_is_told_of_what_is_right() -> None:
    assert told(layout(WISH, 1500)) == {}


def test_what_went_is_told_with_its_network() -> None:
    kernel = layout(WISH, 1500)
    gone = next(iter(kernel.sas))
    del kernel.sas[gone]
    kernel.policies.popitem()
    kernel.sandboxes.clear()
    del kernel.networks[network_name(TWO.id)]
    messages = told(kernel)
    assert messages[ONE.id] == "SA put back: 1, policy put back: 1"
    assert messages[TWO.id].startswith("bridge or VXLAN device put back: 1")
    assert messages[""] == "task connected again: 1"


def test_what_came_is_told_too() -> None:
    kernel = layout(WISH, 1500)
    sa = next(iter(kernel.sas.values()))
    stray = replace(sa, spi=sa.spi + 1)
    kernel.sas[stray.id] = stray
    assert told(kernel) == {ONE.id: "stray SA removed: 1"}
