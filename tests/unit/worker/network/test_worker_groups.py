"""Incremental backends and forwarding entries, and the preference for local endpoints."""

from dataclasses import replace
from ipaddress import ip_address
from random import Random

from swarmnet.api.v1.dispatcher_pb2 import ENDPOINT_USE_SERVING, EndpointDigests
from swarmnet.core.network.datapath.balancing import HostPort
from swarmnet.core.network.datapath.desired import (
    Desired,
    DesiredNetwork,
    DesiredSandbox,
    LocalEndpoint,
    Peer,
)
from swarmnet.core.network.datapath.layout import LayoutCache, layout
from swarmnet.core.network.dns.endpoint_digests import differences
from swarmnet.core.network.dns.names import EndpointGroup, View
from swarmnet.core.network.endpoints import Endpoint, mac_of
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.worker.network.groups import NetworkGroups
from swarmnet.worker.network.remote_endpoints import RemoteEndpoints

NET, SUBNETS = "n" * 25, ("10.0.1.0/24", "fd00:1::/64")
WEB = EndpointGroup("w" * 25, "web", virtual=(ip_address("10.0.1.2"),), ports=(HostPort("tcp", 8080, 80),))
DB = EndpointGroup("d" * 25, "db", virtual=(ip_address("10.0.1.3"),))


def endpoint(group: EndpointGroup, host: int, node: str = "a") -> Endpoint:
    ip = f"10.0.1.{host}"
    return Endpoint(NET, f"{host:03}{group.id[3:]}", ip_address(ip), mac_of(ip), node)


def test_dns_gives_out_only_the_virtual_ips_that_are_translated() -> None:
    web = EndpointGroup(WEB.id, "web", virtual=(ip_address("10.0.1.2"), ip_address("fd00:1::2")))
    groups = NetworkGroups("net", SUBNETS)
    groups.update([web], [endpoint(web, 10)], [], [])
    view = View("client", (), (groups.zone,))
    groups.update_zone(frozenset({4}))
    assert view.find("web") == web.virtual[:1]
    groups.update_zone(frozenset())
    assert view.find("web") == view.find("tasks.web")
    groups.update_zone(frozenset({4, 6}))
    assert view.find("web") == web.virtual


def test_any_history_gives_the_result_of_a_fresh_start() -> None:
    random, groups, layouts = Random(1), NetworkGroups("net", SUBNETS), LayoutCache()
    pool = [endpoint(random.choice((WEB, DB)), host, random.choice("ab")) for host in range(10, 20)]
    peers = Peer("a", 2, "192.0.2.2"), Peer("b", 3, "192.0.2.3")
    own = [DesiredSandbox(e.id, (LocalEndpoint(NET, (f"{e.ip}/24",), e.mac),)) for e in pool[:2]]

    def some(items) -> tuple:
        return tuple(each for each in items if random.random() < 0.7)

    def result(of: NetworkGroups, *inputs) -> tuple:
        of.update(*inputs)
        of.update_zone()
        ports = [sorted(each.targets) for each in of.ports]
        return {each.address: sorted(each.targets) for each in of.virtuals}, ports

    for _ in range(100):
        inputs = some((WEB, DB)), some(pool[:2]), some(pool[2:6]), some(pool[6:])
        assert result(groups, *inputs) == result(NetworkGroups("net", SUBNETS), *inputs)
        network = DesiredNetwork(NET, 1, 4097, 4789, False, SUBNETS, some(peers), Epochs(NET, ()), some(pool))
        desired = Desired("me", 1, "192.0.2.1", (network,), some(own))
        assert layouts.of(desired, 1500) == layout(desired, 1500)


def test_removal_moves_one_backend_and_leaves_other_services_alone() -> None:
    groups, remote = NetworkGroups("net", SUBNETS), [endpoint(WEB, host) for host in (10, 11, 12, 13)]
    groups.update((DB, WEB), (), remote, ())
    database, _ = groups.virtuals
    groups.update((DB, WEB), (), remote[1:], ())
    assert groups.virtuals[0] is database
    assert groups.virtuals[1].targets == ("10.0.1.13", "10.0.1.11", "10.0.1.12")


def test_local_endpoints_are_preferred_only_while_they_serve() -> None:
    groups, near, far = NetworkGroups("net", SUBNETS[:1]), endpoint(WEB, 10, "me"), endpoint(WEB, 11)

    def targets(local: Endpoint, *, prefer_local: bool = True) -> set[str]:
        groups.update((replace(WEB, prefer_local=prefer_local),), (local,), (far,), ())
        assert groups.ports[0].targets == groups.virtuals[0].targets
        return set(groups.virtuals[0].targets)

    assert targets(near, prefer_local=False) == {"10.0.1.10", "10.0.1.11"}
    assert targets(near) == {"10.0.1.10"}
    assert targets(replace(near, serving=False, superseded=True)) == {"10.0.1.11"}


def test_remote_endpoint_yields_to_a_newer_local_one() -> None:
    old, peers, remote = endpoint(WEB, 10), frozenset("a"), RemoteEndpoints(saved=(), versions=None)
    assert remote.update(NET, (old,), peers, peers, 1) == (old,)
    assert remote.update(NET, (old,), peers, peers, 2, local=[replace(old, node_id="me", number=1)]) == ()


def test_down_node_that_gossips_ranks_between_live_and_dead_ones():
    groups, services = NetworkGroups("net", SUBNETS[:1]), (WEB,)
    heard, dead = (endpoint(WEB, 10, "a"), endpoint(WEB, 11, "b")), (endpoint(WEB, 12, "c"),)

    def backends(remote, down):
        groups.update(services, (), remote, dead, down=frozenset(down))
        assert groups.ports[0].targets == groups.virtuals[0].targets
        return {int(each[-2:]) for each in groups.virtuals[0].targets}

    assert backends(heard, "bc") == {10}
    assert backends(heard, "c") == {10, 11}
    assert backends(heard[1:], "bc") == {11}
    assert backends((), "bc") == {12}


def test_cut_off_node_gets_connections_only_as_the_last_resort():
    groups, services = NetworkGroups("net", SUBNETS[:1]), (WEB,)
    on = {node: endpoint(WEB, 10 + n, node) for n, node in enumerate("ab")}

    def backends(heard, silent="", down="", cut_off=""):
        remote = [on[each] for each in heard], [on[each] for each in silent]
        groups.update(services, (), *remote, down=frozenset(down), cut_off=frozenset(cut_off))
        groups.update_zone()
        named = set(map(str, View("client", (), (groups.zone,)).find("tasks.web")))
        assert named == set(groups.ports[0].targets) == set(groups.virtuals[0].targets)
        known = differences(groups.zone, EndpointDigests(buckets=[0])).endpoints
        assert {e.node_id for e in known if e.use == ENDPOINT_USE_SERVING} == set(heard), "for `node wait`"
        return "".join(node for node, each in on.items() if str(each.ip) in named)

    assert backends("ab", cut_off="a") == "b"
    assert backends("ab") == backends("ab", cut_off="ab") == "ab"
    assert backends("ab", down="b", cut_off="a") == "b"
    assert backends("a", cut_off="a") == "a"
    assert backends("a", silent="b", cut_off="a") == "b", "b's worker is restarting"
    assert backends("a", silent="b", down="b", cut_off="a") == "a"
    assert backends("", silent="ab", cut_off="a") == "b", "this worker has just restarted"
