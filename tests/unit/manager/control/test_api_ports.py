"""Published ports, the routing mesh and network aliases."""

import pytest
from tests.unit import local_raft as local
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from swarmnet.manager.control.servicer import Control
from swarmnet.manager.specs.ports import MAX_PORTS, MAX_SOURCES
from swarmnet.manager.store import Store

HOST, UDP = types.PUBLISH_MODE_HOST, types.PORT_PROTOCOL_UDP


@pytest.fixture
def swarm() -> Store:
    return make_swarm()


@pytest.fixture
def api(swarm: Store) -> Control:
    return make_api(swarm, FakeManagers())


def publishing(name: str, *ports: types.PublishedPort, **spec: object) -> control.CreateServiceRequest:
    made = types.ServiceSpec(name=name, image="host", command=["true"], replicas=1, **spec)  # type: ignore[arg-type]
    made.endpoint.ports.extend(ports)
    return control.CreateServiceRequest(spec=made, request_id=name)


def port(published: int = 0, target: int = 80, **fields: int) -> types.PublishedPort:
    return types.PublishedPort(published=published, target=target, **fields)  # type: ignore[arg-type]


async def spec_of(api: Control, name: str) -> types.ServiceSpec:
    return (await api.GetService(control.GetRequest(ref=name), NO_CONTEXT)).service.spec


async def published(api: Control, name: str) -> list[int]:
    return [each.published for each in (await spec_of(api, name)).endpoint.ports]


async def test_first_ingress_port_creates_the_routing_mesh(api: Control, swarm: Store) -> None:
    await api.CreateService(publishing("shop", port(8080)), NO_CONTEXT)
    mesh = await api.GetNetwork(control.GetRequest(ref="ingress"), NO_CONTEXT)
    assert (mesh.ingress, mesh.encrypted) == (True, True)
    assert swarm.state.get(types.KeyScope, mesh.meta.id) is not None
    holder = await spec_of(api, "ingress")
    assert (holder.mesh, holder.mode, list(holder.networks)) == (
        True,
        types.SERVICE_MODE_GLOBAL,
        [mesh.meta.id],
    )
    assert list((await spec_of(api, "shop")).networks) == [mesh.meta.id]
    await api.CreateService(publishing("more", port(8081)), NO_CONTEXT)
    assert sum(each.ingress for each in swarm.state.all(types.Network)) == 1
    assert sum(each.spec.mesh for each in swarm.state.all(types.Service)) == 1


async def test_host_mode_ports_need_no_routing_mesh(api: Control, swarm: Store) -> None:
    await api.CreateService(publishing("a", port(8080, mode=HOST)), NO_CONTEXT)
    await api.CreateService(publishing("b", port(8080, mode=HOST)), NO_CONTEXT)
    assert not any(each.ingress for each in swarm.state.all(types.Network))


async def test_unspecified_ports_are_allocated(api: Control) -> None:
    await api.CreateService(publishing("a", port(30001), port(), port(protocol=UDP)), NO_CONTEXT)
    await api.CreateService(publishing("b", port(), port()), NO_CONTEXT)
    assert await published(api, "a") == [30001, 30000, 30000]
    assert await published(api, "b") == [30002, 30003]


async def test_allocated_port_survives_an_update(api: Control) -> None:
    await api.CreateService(publishing("a", port()), NO_CONTEXT)
    await api.CreateService(publishing("b", port(), port(target=81)), NO_CONTEXT)
    await api.RemoveService(control.GetRequest(ref="a"), NO_CONTEXT)
    spec = publishing("b", port(target=81), port()).spec
    await api.UpdateService(control.UpdateServiceRequest(ref="b", spec=spec), NO_CONTEXT)
    assert await published(api, "b") == [30002, 30001]


async def test_a_port_that_is_taken_is_refused(api: Control) -> None:
    await api.CreateService(publishing("shop", port(8080), port(53, mode=HOST)), NO_CONTEXT)
    with pytest.raises(
        InvalidArgument, match=r"port '8080' is already in use by service 'shop' \(.{25}\) as an ingress"
    ):
        await api.CreateService(publishing("other", port(8080, mode=HOST)), NO_CONTEXT)
    with pytest.raises(InvalidArgument, match="as a host-published port"):
        await api.CreateService(publishing("other", port(53)), NO_CONTEXT)
    with pytest.raises(InvalidArgument, match="duplicate published ports"):
        await api.CreateService(publishing("other", port(1), port(1, 81)), NO_CONTEXT)
    await api.CreateService(publishing("other", port(8080, protocol=UDP)), NO_CONTEXT)


@pytest.mark.parametrize(
    "host_ip", ["localhost", "10.0.0.1/8", "224.0.0.1", "fd00::1%eth0", "::ffff:1.2.3.4"]
)
async def test_invalid_host_address_is_refused(api: Control, host_ip: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid host address"):
        await api.CreateService(
            publishing("shop", types.PublishedPort(target=80, host_ip=host_ip)), NO_CONTEXT
        )


async def test_udp_on_an_ipv6_host_address_needs_an_ipv6_network(api: Control) -> None:
    entry = types.PublishedPort(target=53, protocol=UDP, host_ip="fd00::1")
    with pytest.raises(InvalidArgument, match="neither UDP"):
        await api.CreateService(publishing("shop", entry), NO_CONTEXT)
    entry.host_ip = "10.0.0.0/8"
    await api.CreateService(publishing("shop", entry), NO_CONTEXT)


async def test_ports_per_service_are_limited(api: Control) -> None:
    many = [port(number, mode=HOST) for number in range(1, MAX_PORTS + 2)]
    with pytest.raises(InvalidArgument, match="501 published ports are above the limit of 500"):
        await api.CreateService(publishing("shop", *many), NO_CONTEXT)
    await api.CreateService(publishing("shop", *many[1:]), NO_CONTEXT)


async def test_a_service_leaves_the_mesh_with_its_last_port(api: Control) -> None:
    await api.CreateService(publishing("shop", port(8080)), NO_CONTEXT)
    spec = await spec_of(api, "shop")
    del spec.endpoint.ports[:]
    await api.UpdateService(control.UpdateServiceRequest(ref="shop", spec=spec), NO_CONTEXT)
    assert list((await spec_of(api, "shop")).networks) == []
    await api.CreateService(publishing("other", port(8080)), NO_CONTEXT)


async def test_operator_can_create_the_ingress_network(api: Control) -> None:
    request = control.CreateNetworkRequest(name="edge", options={"encrypted": "false"}, ingress=True)
    made = await api.CreateNetwork(request, NO_CONTEXT)
    await api.CreateService(publishing("shop", port(8080)), NO_CONTEXT)
    assert list((await spec_of(api, "shop")).networks) == [made.id]
    with pytest.raises(AlreadyExists, match=f"Ingress network \\({made.id}\\) already exists"):
        await api.CreateNetwork(control.CreateNetworkRequest(name="edge2", ingress=True), NO_CONTEXT)


@pytest.mark.parametrize(("options", "encrypted"), [({}, True), ({"encrypted": "false"}, False)])
async def test_new_ingress_network_is_encrypted_unless_it_says_otherwise(api: Control, options, encrypted):
    await api.CreateNetwork(
        control.CreateNetworkRequest(name="edge", options=options, ingress=True), NO_CONTEXT
    )
    assert (await api.GetNetwork(control.GetRequest(ref="edge"), NO_CONTEXT)).encrypted is encrypted


async def test_name_conflict_or_mesh_flag_is_rejected(api: Control) -> None:
    await api.CreateNetwork(control.CreateNetworkRequest(name="ingress"), NO_CONTEXT)
    with pytest.raises(FailedPrecondition, match="a network named ingress exists"):
        await api.CreateService(publishing("shop", port(8080)), NO_CONTEXT)
    with pytest.raises(InvalidArgument, match="only the managers can create the routing mesh"):
        await api.CreateService(publishing("mine", mesh=True), NO_CONTEXT)


async def test_aliases_are_kept_only_for_attached_networks(api: Control) -> None:
    """Names and IDs of a network are equivalent, and the last entry wins."""
    made = [
        (await api.CreateNetwork(control.CreateNetworkRequest(name=name), NO_CONTEXT)).id for name in "ab"
    ]
    entries = [("a", "old"), (made[0], "database"), ("b", "gone")]
    aliases = [types.NetworkAliases(network=network, names=[name]) for network, name in entries]
    await api.CreateService(publishing("db", networks=["a"], aliases=aliases), NO_CONTEXT)
    wanted = [types.NetworkAliases(network=made[0], names=["database"])]
    assert list((await spec_of(api, "db")).aliases) == wanted
    wrong = [types.NetworkAliases(network="a", names=["no name"])]
    with pytest.raises(InvalidArgument, match="invalid alias name 'no name'"):
        await api.CreateService(publishing("other", networks=["a"], aliases=wrong), NO_CONTEXT)


async def test_chosen_vxlan_port_is_used_by_networks_and_never_published(api: Control, swarm: Store) -> None:
    local.edit(swarm.state, types.Cluster, "cluster", lambda each: setattr(each, "data_path_port", 30000))
    await api.CreateNetwork(control.CreateNetworkRequest(name="moved"), NO_CONTEXT)
    assert [each.port for each in swarm.state.all(types.Network) if each.name == "moved"] == [30000]
    with pytest.raises(InvalidArgument, match="reserved for VXLAN"):
        await api.CreateService(publishing("fixed", port(30000, protocol=UDP)), NO_CONTEXT)
    await api.CreateService(publishing("free", port(protocol=UDP), port()), NO_CONTEXT)
    assert await published(api, "free") == [30001, 30000]


async def test_port_sources_are_checked(api: Control) -> None:
    async def create(*sources: str) -> None:
        limited = types.PublishedPort(published=8080, target=80, allow_from=sources)
        await api.CreateService(publishing("admin", limited), NO_CONTEXT)

    with pytest.raises(InvalidArgument, match="port 8080/tcp: invalid source 2"):
        await create("10.0.0.0/8", "office")
    with pytest.raises(InvalidArgument, match="above the limit"):
        await create(*(f"fd00::{each}" for each in range(MAX_SOURCES + 1)))
    await create("FD00::1", "fd00::1/128")
    assert (await spec_of(api, "admin")).endpoint.ports[0].allow_from == ["fd00::1/128"]
