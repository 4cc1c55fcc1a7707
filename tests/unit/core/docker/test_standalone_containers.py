"""The networks and names of standalone containers."""

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.containers import container_network_error, dns_names, for_engine
from swarmnet.core.docker.networks import is_engine_local


def test_error_on_a_host_without_a_worker_suggests_a_service() -> None:
    refused = container_network_error(
        types.Network(name="open", attachable=True), {"Image": "x", "Cmd": ["a b"]}
    )
    assert "on hosts whose swarmnet-worker uses the same engine" in refused.message
    assert refused.hint == "docker service create --name NAME --network open x 'a b'"


@pytest.mark.parametrize(
    ("network", "own"),
    [
        ({"Scope": "local", "Driver": "bridge"}, True),
        ({"Scope": "local", "Driver": "swarmnet"}, False),  # a worker's placeholder
        ({"Scope": "swarm", "Driver": "overlay"}, False),
    ],
)
def test_engine_local_networks_are_recognized(network: dict[str, str], own: bool) -> None:
    assert is_engine_local(network) is own


def test_engine_gets_network_names_and_the_hostname_defaults_to_the_containers_name() -> None:
    endpoints = {"id1": {"NetworkID": "id1", "Aliases": ["a"]}, "Mine": {"NetworkID": "f0"}}
    body = {"HostConfig": {"NetworkMode": "id1"}, "NetworkingConfig": {"EndpointsConfig": endpoints}}
    assert for_engine(body, {"id1": "open"}, "/box") == {
        "hostname": "box",
        "hostconfig": {"networkmode": "open"},
        "networkingconfig": {"endpointsconfig": {"open": {"Aliases": ["a"]}, "Mine": {"NetworkID": "f0"}}},
    }


@pytest.mark.parametrize(
    ("name", "aliases", "names"),
    [
        ("box", None, ["box", "host", "c" * 12]),
        ("box", ["db", "box", "a b"], ["box", "db", "host", "c" * 12]),
        ("x" * 64, [], ["c" * 12, "host"]),
        ("box", [each * 63 for each in "1234567"], ["box", *(each * 63 for each in "123456")]),
    ],
)
def test_only_valid_names_of_the_endpoint_are_published(
    name: str, aliases: list[str] | None, names: list[str]
) -> None:
    networks = {
        "a": {"EndpointID": "1", "Aliases": ["elsewhere"]},
        "b": {"EndpointID": "2", "Aliases": aliases},
    }
    container = {"Id": "c" * 64, "Name": f"/{name}", "Config": {"Hostname": "host"}}
    assert dns_names(container | {"NetworkSettings": {"Networks": networks}}, "2") == names
