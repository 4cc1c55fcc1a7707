"""From assignments to compiled rules and backends, as services come, change and go."""

import sys
from collections.abc import Iterable
from ipaddress import ip_address
from itertools import product
from random import Random

import pytest

from swarmnet.api.v1.dispatcher_pb2 import Assignment, NetworkService
from swarmnet.core.network.dns.names import View
from swarmnet.core.network.endpoints import Endpoint, mac_of
from swarmnet.core.network.rules import policy
from swarmnet.core.network.rules.network_elements import Key, Rules, compile_rules
from swarmnet.worker.common.assignment import AssignmentCache, split_assignment
from swarmnet.worker.network.groups import NetworkGroups
from swarmnet.worker.network.interface import AssignedNetwork


def service(id_: str, name: str, *rules: str, **fields) -> NetworkService:
    return NetworkService(id=id_, name=name, allow_from=policy.parse_rules(rules), **fields)


def assignment(services: Iterable[NetworkService], mode: str = "enforce", **marks: list[str]) -> Assignment:
    message = Assignment()
    assigned = message.networks.add(encoded_services=[each.SerializeToString() for each in services])
    assigned.network.meta.id, assigned.network.options[policy.OPTION] = "net", mode
    for node, each in marks.items():
        assigned.peers.add(node_id=node, service_marks=each)
    return message


def convert(message: Assignment, cache: AssignmentCache) -> AssignedNetwork:
    return split_assignment(message, cache)[0].networks["net"]


def test_any_history_agrees_with_a_fresh_start_and_with_the_model() -> None:
    """Services share names, and the last two names share their CRC-32."""
    names, stacks = ("shop_api", "Db", "web", "plumless", "buckeroo"), ("", "shop", "Shop", "shop_old")
    sources = (*names, "dB", "*", "shop_*", "Shop_*", policy.ATTACHED)
    texts = [source + ports for source in sources for ports in ("", ":icmp", ":80", ":80-99", "@other")]
    rng, cache, rules, in_kernel = Random(1), AssignmentCache(), Rules(), set[Key]()
    services: dict[str, NetworkService] = {}
    for _ in range(500):
        for id_ in rng.sample("abcde", rng.randint(1, 2)):
            services[id_] = service(
                id_, rng.choice(names), *rng.choices(texts, k=4), stack=rng.choice(stacks)
            )
            if rng.random() < 0.3:
                del services[id_]
        message, before = assignment(services.values()), dict(rules.identities)
        message.networks[0].network.options[policy.RULES_OPTION] = rng.choice(("", "web:80", "shop_*"))
        assigned = convert(message, cache).policy
        removed, added, marks = rules.update(assigned)
        assert (removed - in_kernel, added & in_kernel) == (set(), set())
        in_kernel, fresh = in_kernel - removed | added, compile_rules(assigned)
        assert (in_kernel, rules.identities, rules.names) == (set(fresh.keys), fresh.identities, fresh.names)
        assert marks == {mark for mark, _ in before.items() ^ rules.identities.items()}
        for source, to in product(services.values(), repeat=2):
            own = policy.rules_on(to.allow_from, "")
            rule = policy.allowing_rule(own, source.name, policy.PROTOCOLS["icmp"], 0, source.stack)
            assert rules.allows_ping(source.id, to.id) == (rule is not None)


def test_a_new_rule_and_a_new_service_run_no_code_for_the_other_services() -> None:
    def calls(count: int) -> int:
        others = [service(f"id{each}", f"s{each}", "api:80") for each in range(count)]
        cache, rules, events = AssignmentCache(), Rules(), []
        rules.update(convert(assignment([service("a", "api"), *others]), cache).policy)
        message = assignment([service("a", "api", "web:80"), *others, service("w", "web")])
        sys.setprofile(lambda *_: events.append(None))
        try:
            changes = rules.update(convert(message, cache).policy)
        finally:
            sys.setprofile(None)
        assert (len(changes.removed), len(changes.added)) == (0, 2)
        return len(events)

    assert calls(1000) < 1.5 * calls(10)


def test_a_leaving_service_keeps_its_rules_but_not_its_name() -> None:
    network = convert(assignment([service("a", "api", "api", leaving=True)]), AssignmentCache())
    assert network.groups == ()
    assert compile_rules(network.policy).allows_ping("a", "a")


@pytest.mark.parametrize("is_silent", [False, True])
def test_only_endpoints_that_an_enforced_policy_knows_get_connections(*, is_silent: bool) -> None:
    groups, cache = NetworkGroups("net", ("10.0.1.0/24",)), AssignmentCache()
    ips = {"one": "10.0.1.11", "two": "10.0.1.12"}
    remote = [Endpoint("net", "a", ip_address(ip), mac_of(ip), node) for node, ip in ips.items()]

    def backends(mode: str, **marks: list[str]) -> list[str]:
        network = convert(assignment([service("a", "api", addresses=["10.0.1.2"])], mode, **marks), cache)
        groups.update(network.groups, (), *(((), remote) if is_silent else (remote, ())), network.policy)
        groups.update_zone()
        targets = sorted(groups.virtuals[0].targets)
        assert list(map(str, View("", (), (groups.zone,)).find("tasks.api"))) == targets
        return [node for node, ip in ips.items() if ip in targets]

    assert backends("off") == ["one", "two"]
    assert backends("enforce", one=["a"], two=["b"]) == ["one"]
    assert backends("enforce", one=["a"], two=["a", "b"]) == ["one", "two"]
    assert backends("enforce", two=["a"]) == ["two"]
    assert backends("learn", two=["a"]) == ["one", "two"]
