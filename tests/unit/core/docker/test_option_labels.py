"""Tests of the labels that carry policy rules and port options through Docker's API."""

import pytest

from swarmnet.core.docker.service_request import ServiceRequest, service_request
from swarmnet.core.docker.services import sent_spec_document
from swarmnet.core.errors import InvalidArgument

PORTS = [
    {"PublishedPort": 53, "TargetPort": 53},
    {"PublishedPort": 53, "TargetPort": 53, "Protocol": "UDP"},
    {"TargetPort": 80, "PublishMode": "host"},
]
ALL = {
    "com.docker.stack.namespace": "shop",
    "swarmnet.allow-from": "api:5432 /monitor",
    "swarmnet.endpoint-locality": "prefer-node",
    "swarmnet.host-ip": "53/udp=10.0.0.0/8,\n:80=::1",
    "swarmnet.keep-client-address": "53/tcp",
}


def request(labels: dict[str, str]) -> ServiceRequest:
    return service_request({"Name": "db", "Labels": labels, "EndpointSpec": {"Ports": PORTS}})


def port_options(parsed: ServiceRequest) -> list[tuple[str, bool]]:
    return [(each.host_ip, each.keep_client_address) for each in parsed.spec.endpoint.ports]


def test_labels_become_options() -> None:
    parsed = request(ALL)
    assert (list(parsed.spec.labels), parsed.warnings) == (["com.docker.stack.namespace"], ())
    assert [each.source for each in parsed.spec.allow_from] == ["shop_api", "monitor"]
    assert parsed.spec.endpoint.prefer_local
    assert port_options(parsed) == [("", True), ("10.0.0.0/8", False), ("::1", False)]


def test_a_value_without_ports_applies_to_all() -> None:
    parsed = request({"swarmnet.host-ip": "::1", "swarmnet.keep-client-address": "true"})
    assert port_options(parsed) == [("::1", True), ("::1", True), ("::1", False)]


@pytest.mark.parametrize("created_by_docker", [False, True])
@pytest.mark.parametrize("defaults", [False, True])
def test_resending_an_inspected_spec_keeps_the_options(created_by_docker: bool, defaults: bool) -> None:
    first = request(ALL)
    first.spec.endpoint.ports[2].published = 30000  # as the managers do
    first.spec.as_given = first.as_given if created_by_docker else b""
    second = service_request(sent_spec_document(first.spec, defaults=defaults))
    assert port_options(second) == port_options(first)
    assert (second.spec.allow_from, second.spec.endpoint.prefer_local) == (first.spec.allow_from, True)


@pytest.mark.parametrize(
    ("label", "value", "says"),
    [
        ("allow-from", "api, web:http", "policy rule 2"),
        ("endpoint-locality", "near", "invalid value"),
        ("host-ip", "", "an address is missing"),
        ("host-ip", "53=", "an address is missing"),
        ("host-ip", "80=::1", "the service does not publish port '80'"),
        ("host-ip", "::1, 53=::2", "port 53 has two addresses"),
        ("publish-from", "", "invalid source 1"),
        ("publish-from", "::1, 53=", "invalid source 2"),
        ("keep-client-address", "54", "the service does not publish"),
    ],
)
def test_invalid_values_are_refused(label: str, value: str, says: str) -> None:
    with pytest.raises(InvalidArgument, match=f"label swarmnet.{label}: {says}"):
        request({f"swarmnet.{label}": value})


def test_misspelled_and_misplaced_labels_are_reported() -> None:
    assert "swarmnet.host_ip has no effect" in request({"swarmnet.host_ip": "::1"}).warnings[0]
    with pytest.raises(InvalidArgument, match="no effect as a container label"):
        service_request({"TaskTemplate": {"ContainerSpec": {"Labels": {"swarmnet.host-ip": "::1"}}}})


@pytest.mark.parametrize("created_by_docker", [False, True])
def test_port_sources_survive_an_update_by_docker(created_by_docker: bool) -> None:
    first = request({"swarmnet.publish-from": "10.0.0.1, :80=fd00::/8"})
    first.spec.endpoint.ports[2].published = 30000
    first.spec.as_given = first.as_given if created_by_docker else b""
    ports = service_request(sent_spec_document(first.spec, defaults=False)).spec.endpoint.ports
    assert [" ".join(each.allow_from) for each in ports] == [
        "10.0.0.1/32",
        "10.0.0.1/32",
        "10.0.0.1/32 fd00::/8",
    ]
