"""DNS name resolution and backend selection."""

from dataclasses import replace
from ipaddress import ip_address

from swarmnet.core.ids import NO_SERVICE, make_id, make_task_id, service_mark
from swarmnet.core.network.dns.names import EndpointGroup, View, Zone, select_backends
from swarmnet.core.network.endpoints import Endpoint, mac_of

WEB, DB = make_id(b"w" * 16), make_id(b"d" * 16)
VIRTUAL = ip_address("10.0.1.2")


def endpoint(service: str, number: int, *names: str, serving: bool = True) -> Endpoint:
    ip = f"10.0.1.{number}"
    task = make_task_id(bytes([number]) * 16, service)
    return Endpoint("net", task, ip_address(ip), mac_of(ip), f"node{number}", serving, number, names=names)


def zone(*services: EndpointGroup, endpoints: tuple[Endpoint, ...] = (), network: str = "front") -> Zone:
    made, groups = Zone(network, ("10.0.1.0/24",)), {service_mark(each.id): each for each in services}
    for mark in (*groups, *(service_mark(each.id) for each in endpoints)):
        made.update(mark, groups.get(mark), tuple(each for each in endpoints if each.id.endswith(mark)), ())
    return made


def found(view: View | Zone, name: str) -> list[str] | None:
    addresses = (view if isinstance(view, View) else View("me", (), (view,))).find(name)
    return None if addresses is None else [str(each) for each in addresses]


ONE, TWO, IDLE, OTHER = endpoint(WEB, 3), endpoint(WEB, 4), endpoint(WEB, 5, serving=False), endpoint(DB, 6)


def test_service_name_resolves_to_virtual_ip_and_tasks_name_to_backends() -> None:
    here = zone(EndpointGroup(WEB, "Web", virtual=(VIRTUAL,)), endpoints=(TWO, ONE, IDLE, OTHER))
    assert found(here, "web") == found(here, "web.front") == ["10.0.1.2"]
    assert found(here, "tasks.web") == found(here, "tasks.web.front") == ["10.0.1.3", "10.0.1.4"]
    assert found(here, "db") is None, "no service of that name is on the network"
    assert found(here, "web.back") is None


def test_service_without_virtual_ip_resolves_to_backends() -> None:
    here = zone(EndpointGroup(WEB, "web"), EndpointGroup(DB, "db"), endpoints=(ONE, TWO, IDLE))
    assert found(here, "web") == ["10.0.1.3", "10.0.1.4"]
    assert found(here, "db") == [], "it is known, and has no address now"


def test_services_share_an_alias() -> None:
    services = EndpointGroup(WEB, "web", ("all", "web")), EndpointGroup(DB, "db", ("all",), (VIRTUAL,))
    here = zone(*services, endpoints=(ONE, OTHER))
    assert found(here, "all") == ["10.0.1.3", "10.0.1.2"]
    assert found(here, "tasks.all") == ["10.0.1.3", "10.0.1.6"]
    assert found(here, "web") == ["10.0.1.3"]


def test_unconfirmed_endpoints_are_used_only_without_confirmed_ones() -> None:
    mark = WEB[-9:]
    assert select_backends([ONE], [TWO])[mark] == (ONE.ip,)
    assert select_backends([IDLE], [TWO])[mark] == (TWO.ip,)
    assert select_backends([IDLE], []) == {}


def test_superseded_endpoint_is_the_last_resort_and_only_if_confirmed() -> None:
    mark, old = WEB[-9:], replace(IDLE, superseded=True)
    assert select_backends([old, OTHER], [])[mark] == (old.ip,)
    assert select_backends([old, ONE], [])[mark] == (ONE.ip,)
    assert select_backends([old], [TWO])[mark] == (TWO.ip,)
    assert select_backends([], [old]) == {}


def test_view_searches_its_networks_in_order() -> None:
    front, back = (
        zone(EndpointGroup(WEB, "web"), endpoints=(ONE,)),
        zone(EndpointGroup(DB, "db"), network="back"),
    )
    both = zone(EndpointGroup(WEB, "web", virtual=(VIRTUAL,)), network="back")
    view = View("Web.1", (ONE.ip,), (front, both))
    assert found(view, "web") == ["10.0.1.3"]
    assert found(view, "web.back") == ["10.0.1.2"]
    assert found(view, "web.1") == ["10.0.1.3"], "its own hostname"
    assert found(view, "db") is None
    assert found(View("x", (), (front, back)), "db") == []


def test_reverse_lookup_leads_back_to_the_same_endpoint() -> None:
    tasks = (
        endpoint(WEB, 3, "web-1", "web.1"),
        endpoint(WEB, 4, "web", "web.2"),
        endpoint(WEB, 5, "same", "web.3"),
        endpoint(WEB, 6, "same", "web.3"),
        endpoint(WEB, 7, "mail.example.test", "web.4"),
        endpoint(WEB, 8, "a..b", "web.5"),
    )
    view = View("me", (), (zone(EndpointGroup(WEB, "web", virtual=(VIRTUAL,)), endpoints=tasks),))
    names = [view.name_of(each.ip) for each in tasks]
    by_id = [f"{each.id}.front" for each in tasks[2:4]]
    assert names == ["web-1.front", "web.2.front", *by_id, "mail.example.test", "web.5.front"]
    assert [view.find(str(name)) for name in names] == [(each.ip,) for each in tasks]
    assert view.name_of(VIRTUAL) == "web.front"
    assert view.name_of(ip_address("10.0.1.99")) == ""
    assert view.name_of(ip_address("192.0.2.1")) is None


def test_endpoint_has_both_addresses_on_a_dual_stack_network() -> None:
    here = Zone("front", ("10.0.1.0/24", "fd00:1::/64"))
    here.update(service_mark(WEB), EndpointGroup(WEB, "web"), (endpoint(WEB, 3, "web-1"),), ())
    assert found(here, "web-1") == found(here, "web") == ["10.0.1.3", "fd00:1::a00:103"]
    assert View("me", (), (here,)).name_of(ip_address("fd00:1::a00:103")) == "web-1.front"
    assert View("me", (), (here,)).name_of(ip_address("fd00:1::1:a00:103")) == ""


def test_hostname_is_the_sandbox_itself_even_if_a_service_has_that_name() -> None:
    here = zone(EndpointGroup(DB, "db", virtual=(VIRTUAL,)), endpoints=(endpoint(DB, 6, "db"),))
    assert found(View("db", (OTHER.ip,), (here,)), "db") == ["10.0.1.6"]
    assert found(here, "db") == ["10.0.1.2"]


def test_starting_endpoints_find_each_other() -> None:
    here = zone(EndpointGroup(WEB, "web"), endpoints=(ONE, endpoint(WEB, 5, "web-2", serving=False)))
    assert found(here, "web-2") == ["10.0.1.5"]
    peer = View("web-3", (), (here,), mark=service_mark(WEB), starting=True)
    assert found(peer, "tasks.web") == ["10.0.1.3", "10.0.1.5"]
    assert found(replace(peer, mark=service_mark(DB)), "tasks.web") == ["10.0.1.3"]


def test_name_follows_a_replaced_endpoint_and_ends_with_it() -> None:
    here, mark, group = zone(), service_mark(WEB), EndpointGroup(WEB, "web")
    lost, new = endpoint(WEB, 3, "web-1"), endpoint(WEB, 4, "web-1", serving=False)
    here.update(mark, group, (), (lost,))
    assert found(here, "web-1") == ["10.0.1.3"]
    here.update(mark, group, (new,), (lost,))
    assert found(here, "web-1") == ["10.0.1.4"]
    here.update(mark, None, (), ())
    assert (found(here, "web"), found(here, "web-1"), here.members) == (None, None, {})


def test_attachment_takes_no_name_from_a_service_a_task_or_the_internet() -> None:
    box = endpoint(NO_SERVICE, 9, "box", "web", "web-1", "tasks.web", "web.back", "example.org")
    back = zone(EndpointGroup(WEB, "web"), endpoints=(endpoint(WEB, 3, "web-1"),), network="back")
    view = View("me", (), (zone(endpoints=(box,)), back))
    assert [found(view, name) for name in box.names] == [["10.0.1.9"], *[["10.0.1.3"]] * 4, None]
    assert found(view, "example.org.front") == ["10.0.1.9"]


def test_short_name_means_the_own_stack_first() -> None:
    app = EndpointGroup(WEB, "shop_app", stack="shop")
    own = EndpointGroup(DB, "shop_db", ("db",), (VIRTUAL,), stack="shop")
    other = EndpointGroup(make_id(b"o" * 16), "blog_db", ("db",), (OTHER.ip,), stack="blog")
    for zones in ((zone(app, other, own),), (zone(app, other), zone(app, own, network="back"))):
        assert found(View("me", (), zones, mark=service_mark(WEB)), "db") == ["10.0.1.2"]
    assert found(View("me", (), (zone(app, other),), mark=service_mark(WEB)), "db") == ["10.0.1.6"]
