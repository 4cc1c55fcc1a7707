"""The host address and client address in --publish."""

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.commands.service.publishing import change_ports, parse_ports
from swarmnet.cli.parsing.values import port_text
from swarmnet.core.errors import InvalidArgument


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("127.0.0.1:8080:80", "127.0.0.1:8080->80/tcp"),
        ("127.0.0.1::80", "127.0.0.1:->80/tcp"),
        ("[::1]:8080:80", "[::1]:8080->80/tcp"),
        ("10.0.0.0/8:53-54:53/udp", "10.0.0.0/8:53->53/udp 10.0.0.0/8:54->53/udp"),
        ("published=8080,target=80,host-ip=10.0.0.0/8", "10.0.0.0/8:8080->80/tcp"),
    ],
)
def test_host_address_is_parsed(text: str, shown: str) -> None:
    assert " ".join(map(port_text, parse_ports(text))) == shown


def test_options_without_a_published_number_apply_to_the_existing_port() -> None:
    spec = types.ServiceSpec(endpoint=types.EndpointSpec(ports=parse_ports("8080:80")))
    change_ports(spec, ["target=80,host-ip=127.0.0.1,client-address=keep"], [])
    expected = types.PublishedPort(published=8080, target=80, host_ip="127.0.0.1", keep_client_address=True)
    assert list(spec.endpoint.ports) == [expected]


OPTIONS = "host-ip=127.0.0.1,client-address=keep,from=10.0.0.0/8,from=fd00::/8"


@pytest.mark.parametrize(
    ("before", "added", "after"),
    [
        (OPTIONS, "8080:81", f"target=81,{OPTIONS}"),
        ("mode=host", "8080:81", "target=81,mode=host"),
        (OPTIONS, "published=8080,target=81,host-ip=any,from=any,client-address=default", "target=81"),
        ("from=10.0.0.0/8", "target=80,from=10.0.0.1", "target=80,from=10.0.0.1/32"),
    ],
)
def test_adding_a_published_port_changes_only_what_is_given(before: str, added: str, after: str) -> None:
    spec = types.ServiceSpec()
    for each in (f"published=8080,target=80,{before}", added):
        change_ports(spec, [each], [])
    assert list(spec.endpoint.ports) == parse_ports(f"published=8080,{after}")


@pytest.mark.parametrize("source", ["", "any", "10.0.0.1/8", "0.0.0.0", "fe80::1%eth0", "::ffff:10.0.0.1"])
def test_invalid_source_is_refused_with_its_position(source: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid source 2"):
        parse_ports(f"target=80,from=::/0,from={source}")
