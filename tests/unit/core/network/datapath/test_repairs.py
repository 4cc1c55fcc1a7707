"""Summaries of repaired kernel state, by network."""

from dataclasses import replace

from tests.unit.datapath_cases import desired, network, task

from swarmnet.core.network.datapath.desired import network_name
from swarmnet.core.network.datapath.layout import Layout, layout
from swarmnet.core.network.datapath.plan import plan
from swarmnet.core.network.datapath.repairs import Repairs

ONE, TWO = network(1), network(2, encrypted=False)
DESIRED = desired(ONE, TWO, sandboxes=(task(1, ONE),))


def summarise(kernel: Layout) -> dict[str, str]:
    repairs, steps = Repairs(), plan(layout(DESIRED, 1500), kernel)
    repairs.add_steps(steps, steps, {each.port: network_name(each.id) for each in DESIRED.networks}, ())
    return repairs.take(DESIRED.networks)


def test_no_summary_without_drift() -> None:
    assert summarise(layout(DESIRED, 1500)) == {}


def test_missing_objects_are_reported_by_network() -> None:
    kernel = layout(DESIRED, 1500)
    gone = next(iter(kernel.sas))
    del kernel.sas[gone]
    kernel.policies.popitem()
    kernel.sandboxes.clear()
    del kernel.networks[network_name(TWO.id)]
    messages = summarise(kernel)
    assert messages[ONE.id] == "SA reinstalled: 1, policy reinstalled: 1"
    assert messages[TWO.id].startswith("bridge or VXLAN device reinstalled: 1")
    assert messages[""] == "container reconnected: 1, load balancer of a container reinstalled: 1"


def test_stray_objects_are_reported() -> None:
    kernel = layout(DESIRED, 1500)
    sa = next(iter(kernel.sas.values()))
    stray = replace(sa, spi=sa.spi + 1)
    kernel.sas[stray.id] = stray
    assert summarise(kernel) == {ONE.id: "stray SA removed: 1"}
