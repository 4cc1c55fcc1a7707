"""DNS name resolution and backend selection."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address

from swarmnet.core.ids import make_id, make_task_id
from swarmnet.core.network.dns_names import EndpointGroup, View, Zone, make_zone, select_backends
from swarmnet.core.network.endpoints import Endpoint, mac_of

WEB, DB = make_id(b"w" * 16), make_id(b"d" * 16)
VIRTUAL = ip_address("10.0.1.2")


def endpoint(service: str, number: int, *, serving: bool = True) -> Endpoint:
    ip = f"10.0.1.{number}"
    task = make_task_id(bytes([number]) * 16, service)
    return Endpoint("net", task, ip_address(ip), mac_of(ip), f"node{number}", serving=serving)


def zone(*services: EndpointGroup, endpoints: tuple[Endpoint, ...] = (), network: str = "front") -> Zone:
    return make_zone(network, ["10.0.1.0/24"], services, endpoints, select_backends(endpoints, ()))


def found(view: View | Zone, name: str) -> list[str] | None:
    addresses = view.find(name)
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


def test_reverse_lookup() -> None:
    here = zone(EndpointGroup(WEB, "web", virtual=(VIRTUAL,)), endpoints=(ONE, IDLE, OTHER))
    view = View("web.1", (ONE.ip,), (here,))
    assert view.name_of(VIRTUAL) == "web.front"
    assert view.name_of(ONE.ip) == view.name_of(IDLE.ip) == "tasks.web.front"
    assert view.name_of(OTHER.ip) == "", "on the network, and of no service there"
    assert view.name_of(ip_address("192.0.2.1")) is None
