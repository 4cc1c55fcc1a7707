"""Plans reach the desired state from any state, and never expose a network on the way."""

from dataclasses import replace
from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st
from tests.unit.datapath_cases import ROLES, desired, network, task

from swarmnet.core.network.datapath.balancing import Balancer, VirtualIp
from swarmnet.core.network.datapath.desired import Desired, sandbox_name
from swarmnet.core.network.datapath.layout import Layout, NetworkLinks, layout
from swarmnet.core.network.datapath.plan import (
    Balance,
    BuildNetwork,
    BuildSandbox,
    DropForward,
    DropPolicy,
    DropSa,
    PutForward,
    PutPolicy,
    PutSa,
    RemoveNetwork,
    RemoveSandbox,
    ResizeNetwork,
    ResizeSandbox,
    Step,
    plan,
)
from swarmnet.core.network.datapath.xfrm import ANY, Direction, PolicyId, SaId
from swarmnet.core.network.keys.derivation import EpochSecret, split_spi
from swarmnet.core.network.keys.epochs import Epoch, Role, epochs
from swarmnet.core.secret import SecretBytes


def apply_step(step: Step, kernel: Layout) -> None:
    """Apply a step to a model of the kernel. Raise AssertionError where the real kernel would refuse."""
    match step:
        case PutPolicy(policy):
            kernel.policies[policy.id] = policy
        case DropPolicy(policy):
            del kernel.policies[policy.id]
        case PutSa(sa, replaces):
            assert (sa.id in kernel.sas) == replaces
            kernel.sas[sa.id] = sa
        case DropSa(sa):
            del kernel.sas[sa.id]
        case BuildNetwork(name, links):
            kernel.networks[name] = links
            kernel.forwards[name] = {}
        case RemoveNetwork(name):
            del kernel.networks[name], kernel.forwards[name]
        case PutForward(name, forward):
            kernel.forwards[name][forward.ip] = forward
        case DropForward(name, forward):
            del kernel.forwards[name][forward.ip]
        case BuildSandbox(name, interfaces):
            assert all(each.network in kernel.networks for each in interfaces)
            kernel.sandboxes[name] = interfaces
        case RemoveSandbox(name):
            del kernel.sandboxes[name]
            kernel.balancers.pop(name, None)
        case _:
            resize(step, kernel)


def resize(step: Step, kernel: Layout) -> None:
    match step:
        case ResizeNetwork(name, links):
            assert replace(kernel.networks[name], mtu=links.mtu) == links
            kernel.networks[name] = links
        case ResizeSandbox(name, interfaces):
            assert name in kernel.sandboxes
            kernel.sandboxes[name] = interfaces
        case Balance(name, each):
            assert name in kernel.sandboxes
            kernel.balancers[name] = each
        case _:
            raise AssertionError(step)


def assert_protected(kernel: Layout) -> None:
    """Assert that every encrypted network has its guards, and every peer policy its SA."""
    for links in kernel.networks.values():
        if links.port != 4789:
            assert PolicyId(Direction.OUT, ANY, ANY, links.port) in kernel.policies
            assert PolicyId(Direction.IN, ANY, ANY, links.port) in kernel.policies
    for policy in kernel.policies.values():
        assert policy.guard or SaId(policy.destination, policy.spi) in kernel.sas


@st.composite
def desired_states(draw: st.DrawFn) -> Desired:
    indices = draw(st.sets(st.integers(1, 3)))
    networks = tuple(
        network(
            index,
            phase=draw(st.sampled_from(sorted(ROLES))),
            peers=tuple(sorted(draw(st.sets(st.integers(2, 5))))),
            encrypted=index != 3,
        )
        for index in sorted(indices)
    )
    sandboxes = tuple(
        task(slot, *draw(st.lists(st.sampled_from(networks), unique_by=lambda each: each.id)))
        for slot in range(draw(st.integers(0, 3)) if networks else 0)
    )
    return replace(desired(*networks, sandboxes=sandboxes), encap=draw(st.booleans()))


MTUS = st.sampled_from((1500, 9000))


@given(desired_states(), desired_states(), MTUS, MTUS)
def test_plan_reaches_desired_state_and_is_safe_after_every_step(
    before: Desired, after: Desired, mtu_before: int, mtu_after: int
) -> None:
    kernel, wanted = layout(before, mtu_before), layout(after, mtu_after)
    for step in plan(wanted, kernel):
        apply_step(step, kernel)
        assert_protected(kernel)
    assert kernel == wanted


@given(desired_states())
def test_plan_is_empty_when_nothing_differs(state: Desired) -> None:
    assert plan(layout(state, 1500), layout(state, 1500)) == []


@given(desired_states(), desired_states(), st.data())
def test_interrupted_plan_is_completed_by_the_next(
    before: Desired, after: Desired, data: st.DataObject
) -> None:
    kernel, wanted = layout(before, 1500), layout(after, 1500)
    steps = plan(wanted, kernel)
    for step in steps[: data.draw(st.integers(0, len(steps)))]:
        apply_step(step, kernel)
    for step in plan(wanted, kernel):
        apply_step(step, kernel)
        assert_protected(kernel)
    assert kernel == wanted


def test_rotation_adds_sas_then_switches_policy_then_drops_old_sas() -> None:
    phases = [layout(desired(network(peers=(2,), phase=name)), 1500) for name in ROLES if name != "none"]
    kinds = [[type(step) for step in plan(later, now)] for now, later in pairwise(phases)]
    assert kinds == [[PutSa, PutSa], [PutPolicy], [DropSa, DropSa]]


def test_rotation_in_one_plan_is_make_before_break() -> None:
    stable, retired = (
        layout(desired(network(peers=(2,), phase=name)), 1500) for name in ("stable", "retired")
    )
    kinds = [type(step) for step in plan(retired, stable)]
    assert kinds == [PutSa, PutSa, PutPolicy, DropSa, DropSa]


def test_underlay_mtu_change_only_resizes_links() -> None:
    net = network(peers=(2,))
    state = desired(net, sandboxes=(task(1, net),))
    kinds = [type(step) for step in plan(layout(state, 1400), layout(state, 1500))]
    assert kinds == [ResizeNetwork, ResizeSandbox]


def test_a_node_that_missed_rotations_never_has_four_epochs() -> None:
    """Its old SAs are removed before the new ones are added, because no peer has them any more."""
    before = layout(desired(network(phase="prepared")), 1500)
    later = replace(network(), epochs=epochs(network().id, [live(3, Role.PREVIOUS), live(4, Role.CURRENT)]))
    after = layout(desired(later), 1500)
    steps = [step for step in plan(after, before) if isinstance(step, PutSa | DropSa)]
    old_epochs = {split_spi(sa.spi)[2] for sa in before.sas.values()}
    assert [type(step) for step in steps] == [DropSa] * len(before.sas) + [PutSa] * len(after.sas)
    assert old_epochs == {1, 2}
    prepared = layout(desired(network(phase="stable")), 1500)
    assert [type(step) for step in plan(before, prepared) if isinstance(step, PutSa | DropSa)] == [PutSa] * 4


def live(number: int, role: Role) -> Epoch:
    return Epoch(EpochSecret(network().id, number, SecretBytes(bytes([number]) * 32)), role)


def test_guards_are_added_before_the_device_and_removed_after_it() -> None:
    wanted = layout(desired(network(peers=(2,)), sandboxes=(task(1, network(peers=(2,))),)), 1500)
    up = [type(step) for step in plan(wanted, Layout())]
    assert up == [
        PutPolicy,
        PutPolicy,
        PutSa,
        PutSa,
        PutPolicy,
        BuildNetwork,
        PutForward,
        BuildSandbox,
        Balance,
    ]
    down = [type(step) for step in plan(Layout(), wanted)]
    assert down == [RemoveSandbox, RemoveNetwork, DropPolicy, DropSa, DropSa, DropPolicy, DropPolicy]


def test_rebuilt_device_gets_all_forwarding_entries_again() -> None:
    wanted = layout(desired(network()), 1500)
    broken = replace(wanted, networks={name: NetworkLinks(0, 0, "", 0) for name in wanted.networks})
    kinds = [type(step) for step in plan(wanted, broken)]
    assert kinds == [BuildNetwork, PutForward, PutForward]


def test_only_sandboxes_on_a_services_network_get_its_balancer() -> None:
    near, far = network(1), network(2)
    sandboxes = task(1, near), task(2, far)
    before = layout(desired(near, far, sandboxes=sandboxes), 1500)
    balanced = replace(near, virtuals=(VirtualIp("10.0.1.50", ("10.0.1.101",)),))
    after = layout(desired(balanced, far, sandboxes=sandboxes), 1500)
    assert plan(after, before) == [Balance(sandbox_name(sandboxes[0].id), Balancer(balanced.virtuals))]
    assert plan(after, after) == []
