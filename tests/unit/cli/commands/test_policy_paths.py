"""Egress rules, stack sources, and `policy check` over every path, against a real manager API."""

import pytest
from tests.unit import local_raft as local
from tests.unit.cli.commands import test_policy

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.abilities import Ability
from swarmnet.core.ids import STACK_LABEL

answers, run, swarm = test_policy.answers, test_policy.run, test_policy.swarm


@pytest.fixture(autouse=True)
def _current_workers(swarm):
    for number in (1, 2):
        added = types.Node(address=f"192.0.2.{number}:7946", capabilities={"features": ["egress-policy"]})
        local.edit(swarm.state, types.Node, f"node-w{number}", lambda n, added=added: n.MergeFrom(added))


@pytest.mark.parametrize(
    ("rule", "allowed", "denied"),
    [
        ("Example.com.:443", "example.COM:443 example.com.:443", "a.example.com:443 example.com:443/udp"),
        ("*.example.com", "a.b.example.com:1 _a.example.com:icmp", "example.com:1 badexample.com:1"),
        ("192.0.2.0/25:53-54/udp", "192.0.2.127:54/udp", "192.0.2.128:53/udp 192.0.2.1:55/udp"),
        ("[fd00::/8]:443", "[fd01::1]:443", "[fc00::1]:443 192.0.2.1:443"),
        ("0.0.0.0/0", "example.com:1", "[fd00::1]:1 169.254.77.1:80 192.0.2.1:2377 192.0.2.1:4789/udp"),
    ],
)
def test_check_follows_the_egress_rules(run, rule, allowed, denied):
    run(f"service update -d --allow-to-add {rule} db")
    for each in allowed.split():
        assert run(f"policy check db {each}").out.startswith("allowed to the outside: db has the egress rule")
    for each in denied.split():
        assert run(f"policy check db {each}", 2).out.startswith("denied to the outside")


def test_egress_mode_is_the_services_own_and_outlasts_its_last_rule(run, swarm):
    run("network update --policy enforce front")
    assert "policy of db is off" in run("policy check db example.com:443").out
    run("service update -d --label-add a=b db")  # stores the spec's defaults
    version = swarm.state.get(types.Service, "svc-db").spec_version
    run("service update -d --allow-to-add example.com:443 db")
    assert run("policy ls front").out.split()[5:] == ["@egress", "enforce", "db", "example.com", "443/tcp"]
    assert run("policy ls plain").out.split()[5:] == []
    assert "example.com:443" in run("service inspect --pretty db").out
    run("service update -d --allow-to-rm EXAMPLE.com db")
    assert "--allow-to-add example.com:443 db" in run("policy check db example.com:443", 2).out
    run("service update -d --egress-policy learn db")
    assert run("policy check db example.com:443").out.startswith("would-deny")
    assert swarm.state.get(types.Service, "svc-db").spec_version == version
    local.edit(swarm.state, types.Network, "net-front", lambda n: setattr(n, "internal", True))
    refusal = run("policy check db example.com:443", 2).out
    assert "are internal" in refusal
    assert "--network-add" in refusal


def test_new_rules_are_refused_where_they_would_be_ignored(run, swarm):
    local.edit(
        swarm.state,
        types.Node,
        "node-w1",
        lambda n: local.set_ability(n, Ability.EGRESS_POLICY.absent("old")),
    )
    assert "w1 runs service db and cannot" in run("service update -d --allow-to-add a.org db", 1).err


def test_stack_source_selects_by_label(run):
    run("network update --policy enforce front")
    assert "does not exist" not in run("service update -d --allow-from-add shop_*:80 db").err
    for name, stack, status in (("cart", "shop", 0), ("shop_old_a", "shop_old", 2), ("shop_b", "Shop", 2)):
        run(f"service create -d --name {name} --network front --label {STACK_LABEL}={stack} host true")
        run(f"policy check {name} db:80", status)


def test_check_passes_if_any_path_allows(run):
    run("network update --policy enforce front")
    run("policy check db db:80", 2)
    run("service scale -d db=1")
    assert "a second task would need a rule" in run("policy check db db:80").out
    for name in ("web", "db"):
        run(f"service update -d --network-add plain {name}")
    run("policy check web db:80")
    run("policy check web db:80@front", 2)


@pytest.mark.parametrize(
    ("options", "egress", "from_task", "from_client"),
    [
        ("", "--egress-policy off", 0, 0),
        ("", "--allow-to-add 192.0.2.2:80", 2, 0),
        (",from=192.0.2.0/24", "--allow-to-add 192.0.2.2:8080", 0, 2),
        (",from=203.0.113.0/24,mode=host", "--egress-policy off", 2, 0),
        (",host-ip=127.0.0.1", "--egress-policy off", 2, 2),
        (",protocol=udp", "--egress-policy off", 2, 2),
    ],
)
def test_check_includes_published_ports(run, options, egress, from_task, from_client):
    run("network update --policy enforce front")
    run(f"service update -d --publish-add published=8080,target=80{options} db")
    run(f"service update -d {egress} web")
    run("policy check web db:80", from_task)
    assert "8080/tcp" in run("policy check 203.0.113.5 db:8080", from_client).out
    assert ("@published" in run("policy ls").out) == ("from=" in options)


@pytest.mark.parametrize(
    "command",
    ["policy check @site web:80", "policy check web site:80", "service update -d --allow-from-add @site web"],
)
def test_naming_a_container_points_to_the_shared_identity(run, command):
    assert "containers share the name @attached" in run(command, 1).err


def test_check_refuses_ends_that_it_cannot_judge(run):
    assert "no such service" in run("policy check web typo:80", 1).err
    assert "neither" in run("policy check 192.0.2.1 example.com:80", 1).err
    assert "address of network front" in run("policy check web 10.0.1.2:80", 1).err
    assert "invalid destination" in run("policy check web 192.0.2.0/24:80", 1).err


def test_check_of_a_workers_address_follows_the_ports_sources(run):
    for subnet, status in (("203.0.113.0/24", 2), ("192.0.2.0/24", 0)):
        run(f"service update -d --publish-add published=8080,target=80,mode=host,from={subnet} web")
        assert subnet in run("policy check db 192.0.2.1:8080", status).out
    assert "is a subnet" in run("policy check 192.0.2.0/24 web:8080", 1).err


def test_rule_mistakes_are_explained(run):
    run("service update -d --allow-from-add shop_*:80 --allow-to-add *.a.test db")
    for option, status, message in (
        ("from-rm shop_web:80", 0, "shop_*:80 covers"),
        ("to-rm b.a.test:80", 0, "*.a.test covers"),
        ("from-add 10.0.0.1:80", 0, "from=CIDR"),
        ("from-add 10.0.0.0/8:80", 1, "from=CIDR"),
        ("from-add web:80@plain", 1, "its rule web:80@plain"),
        ("from-add sh*:80", 1, "STACK_*"),
        ("to-add a.test:0", 1, "port 0"),
    ):
        assert message in run(f"service update -d --allow-{option} db", status).err
