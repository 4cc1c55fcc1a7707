"""Fixed addresses through the command line, stack files and Docker's API, against a real manager API."""

import asyncio
import json

import pytest
from tests.support.permissive import trusting_orchestrator
from tests.tools.stack_state import connect
from tests.unit import local_raft as local
from tests.unit.control_api import make_swarm
from tests.unit.docker_gateway import serving
from tests.unit.fake_swarm import make_host

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import AlreadyExists
from swarmnet.core.store.state import Transaction
from swarmnet.manager.network.allocator import claim_address
from swarmnet.manager.orchestrator.allocator import Allocator


@pytest.fixture
def swarm():
    made = make_swarm()
    local.set_version(made.state, CURRENT)
    return made


@pytest.fixture
def host(swarm, tmp_path, capsys, monkeypatch):
    """A host whose manager allocates addresses right after it creates a service."""
    for host in make_host(tmp_path, capsys, monkeypatch):
        host.fake = host.manager()
        connect(host.fake, swarm)

        def allocating(request, answer=host.fake.answers["CreateService"][0]):
            response = answer(request)
            local.settle(swarm.state, trusting_orchestrator().plan, Allocator().plan)
            return response

        host.fake.answers["CreateService"] = [allocating]
        yield host


def create(host, name="db", network="name=plain,ip=10.0.2.53", *options):
    return host.swarmnet(
        "service", "create", "-d", f"--name={name}", f"--network={network}", *options, "host", "true"
    )


def update(host, *options):
    return host.swarmnet("service", "update", "-d", *options, "db")


def shown(host, name="db"):
    return json.loads(host.swarmnet("service", "inspect", name).out)[0]["Spec"]["Labels"].get(
        "swarmnet.addresses"
    )


def deploy(host, *options, more=None, ipv6=None, subnets=("10.9.0.0/24",), **addresses):
    services = {
        name: {
            "image": "host",
            "command": "true",
            "networks": {"net": {"ipv4_address": each, "ipv6_address": ipv6}},
            "deploy": more,
        }
        for name, each in addresses.items()
    }
    networks = {"net": {"ipam": {"config": [{"subnet": each} for each in subnets]}}}
    (path := host.run_dir / "stack.yml").write_text(json.dumps({"services": services, "networks": networks}))
    return host.swarmnet("stack", "deploy", "-c", str(path), *options, "app")


def test_address_is_kept_changed_and_dropped(host):
    create(host)
    update(host, "--network-add=name=plain,alias=x")
    assert "10.0.2.53 (plain)" in host.swarmnet("service", "inspect", "--pretty", "db").out
    update(host, "--network-add=name=plain,ip=10.0.2.54")
    assert shown(host) == "10.0.2.54"
    assert "no longer has the fixed address" in update(host, "--network-rm=plain", "--network-add=plain").err
    assert shown(host) is None


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("scale -d db=2", "at most one replica"),
        ("update -d --rollback-order=start-first db", "start-first"),
        ("update -d --network-add=name=plain,ip=10.0.1.9 db", "in no subnet"),
        ("update -d --network-add=name=plain,ip=10.0.2.1 db", "is reserved"),
        ("update -d --network-add=name=plain,ip=::1 db", "not an IPv4 address"),
        ("update -d --network-add=name=plain,ip=10.0.2.2 db", "virtual IP of service db"),
        ("update -d --network-add=name=front,ip=10.0.1.3 db", "of service web"),
        ("create -d --network=name=plain,ip=10.0.2.53 host true", "reserved for service db"),
    ],
)
def test_refusal_changes_nothing(host, swarm, command, error):
    create(host)
    before = swarm.state.index
    assert error in host.swarmnet("service", *command.split()).err
    assert swarm.state.index == before


def test_container_cannot_lease_a_reserved_address(host, swarm):
    create(host, "db", "name=plain,ip=10.0.2.53", "--replicas=0")
    with pytest.raises(AlreadyExists):
        claim_address(Transaction(swarm.state), swarm.state.get(types.Network, "net-plain"), "10.0.2.53")


def test_previous_address_is_reserved_until_the_update_ends(host, swarm):
    create(host, "db", "name=plain,ip=10.0.2.53", "--replicas=0")
    update(host, "--network-add=name=plain,ip=10.0.2.54")
    assert "reserved for service db" in create(host, "next").err
    local.settle(swarm.state, trusting_orchestrator().plan)
    assert create(host, "next").status == 0
    assert "reserved for service next" in host.swarmnet("service", "rollback", "-d", "db").err


def test_ipv6_address_is_free_only_without_ipv4(host):
    host.swarmnet("network", "create", "--subnet=10.9.0.0/24", "--subnet=fd00::/64", "both")
    assert "derived from the IPv4" in create(host, "db", "name=both,ip6=fd00::53").err
    assert "different addresses" in create(host, "db", "name=both,ip=10.9.0.9,ip6=fd00::a09:35").err
    create(host, "db", "name=both,ip=10.9.0.53,ip6=fd00::a09:35")
    host.swarmnet("network", "create", "--subnet=fd01::/64", "six")
    create(host, "six", "name=six,ip6=FD01::53")
    assert (shown(host), shown(host, "six")) == ("10.9.0.53", "fd01::53")


def test_stacks_automatic_addresses_avoid_its_fixed_ones(host, swarm):
    wanted = {"a": None, "b": "10.9.0.3", "c": "10.9.0.2"}
    assert deploy(host, **wanted).err == ""
    assert {name: shown(host, f"app_{name}") for name in wanted} == wanted
    before = list(swarm.state.all(types.Service))
    assert (deploy(host, **wanted).err, list(swarm.state.all(types.Service))) == ("", before)


@pytest.mark.parametrize(
    ("wanted", "holder"),
    [
        ({"a": "10.9.0.52", "b": "10.9.0.51"}, "app_b"),
        ({"c": None, "d": "10.9.0.2"}, "app_a"),
    ],
)
def test_conflict_stops_a_whole_deploy(host, swarm, wanted, holder):
    deploy(host, a="10.9.0.51", b="10.9.0.52")
    before, result = swarm.state.index, deploy(host, **wanted)
    assert f"service {holder}" in result.err.partition("Error")[2]
    assert swarm.state.index == before


def test_stack_that_repeats_an_address_deploys_with_a_warning(host):
    for _ in range(2):
        result = deploy(host, a="10.9.0.60", b="10.9.0.60")
        assert "reserved for service app_a" in result.err
        assert (result.status, shown(host, "app_a"), shown(host, "app_b")) == (0, "10.9.0.60", None)


def test_renamed_service_takes_over_the_address(host):
    deploy(host, a="10.9.0.51")
    deploy(host, "--prune", b="10.9.0.51")
    assert shown(host, "app_b") == "10.9.0.51"


@pytest.mark.parametrize(
    "change",
    [
        {"more": {"replicas": 2}},
        {"more": {"mode": "global"}},
        {"more": {"update_config": {"order": "start-first"}}},
        {"subnets": ()},
        *({"db": each} for each in ("10.8.0.53", "10.9.0.1", "", "10.9.0.53/24", [1], True)),
    ],
)
def test_stack_deploys_with_a_warning_without_an_unusable_address(host, change):
    result = deploy(host, **{"db": "10.9.0.53", **change})
    assert (result.status, result.err.count("Warning"), shown(host, "app_db")) == (0, 1, None)


@pytest.mark.parametrize("change", [{"more": {"replicas": 2}}, {"db": "10.99.0.53"}, {"db": "10.9.0.533"}])
def test_mistake_in_a_stack_does_not_take_away_a_fixed_address(host, change):
    deploy(host, db="10.9.0.53")
    result = deploy(host, **{"db": "10.9.0.53", **change})
    assert (result.status, shown(host, "app_db")) == (1, "10.9.0.53")


def test_stack_with_an_unusable_ipv6_address_deploys_again(host):
    for _ in range(2):
        result = deploy(host, db="10.9.0.53", ipv6="fd00::53")
        assert (result.status, shown(host, "app_db")) == (0, "10.9.0.53")


async def test_docker_clients_keep_the_address_until_they_remove_its_network(host, swarm):
    await asyncio.to_thread(deploy, host, db="10.9.0.53")
    async with serving(swarm) as docker:

        async def edit(**template):
            found = (await docker.get("/services/app_db")).body
            found["Spec"]["TaskTemplate"] |= template
            await docker.post(
                "/services/app_db/update", found["Spec"], version=str(found["Version"]["Index"])
            )
            (service,) = swarm.state.named(types.Service, "app_db")
            return service.spec_version, [each.address for each in service.spec.addresses]

        assert await edit() == (1, ["10.9.0.53"])
        assert await edit(ForceUpdate=1) == (2, ["10.9.0.53"])
        assert await edit(Networks=[]) == (3, [])
        assert await edit(ForceUpdate=2) == (4, [])
