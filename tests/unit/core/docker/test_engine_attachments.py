"""Containers on attachable networks: what the engine is asked for, and what is refused by name."""

from __future__ import annotations

from typing import Any

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.containers import not_for_containers
from swarmnet.core.docker.engine_attachments import Asked
from swarmnet.core.docker.networks import is_engines
from swarmnet.core.errors import InvalidArgument

ENDPOINTS = {"open": {"Aliases": ["web"], "IPAMConfig": None, "Links": []}}


def body(**host: object) -> dict[str, Any]:
    """As docker's client sends it for `docker run --network open -h guest`."""
    return {
        "Hostname": "guest",
        "Image": "nginx",
        "ExposedPorts": {"80/tcp": {}},
        "Labels": {"a": "b"},
        "HostConfig": {"NetworkMode": "open", "AutoRemove": True, "RestartPolicy": {"Name": "no"}, **host},
        "NetworkingConfig": {"EndpointsConfig": ENDPOINTS},
    }


def test_the_container_joins_its_place() -> None:
    asked = Asked(body(), "open")
    placed = asked.placed("task1", "c0ffee")
    assert asked.hostname == "guest"
    assert asked.warnings() == ["nobody on network open finds it by the name web"]
    assert placed["HostConfig"].pop("NetworkMode") == "container:c0ffee"
    assert placed == {
        "Image": "nginx",
        "Labels": {"a": "b", "swarmnet.place": "task1"},
        "HostConfig": {"AutoRemove": True, "RestartPolicy": {"Name": "no"}},
    }


def test_keys_are_read_in_any_case() -> None:
    placed = Asked({"image": "x", "hostconfig": {"networkmode": "open"}, "labels": None}, "open").placed(
        "t", "c"
    )
    assert placed == {
        "image": "x",
        "HostConfig": {"NetworkMode": "container:c"},
        "Labels": {"swarmnet.place": "t"},
    }


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"PortBindings": {"80/tcp": [{"HostPort": "80"}]}}, "-p"),
        ({"PublishAllPorts": True}, "-P"),
        ({"Dns": ["192.0.2.1"]}, "--dns"),
        ({"ExtraHosts": ["a:192.0.2.1"]}, "--add-host"),
        ({"Privileged": True}, "--privileged: it could undo its network"),
        ({"CapAdd": ["SYS_NICE", "cap_net_admin"]}, "--cap-add cap_net_admin: it could undo its network"),
        ({"CapAdd": ["ALL"]}, "--cap-add ALL"),
        ({"RestartPolicy": {"Name": "always"}}, "--restart always: it would not come back"),
    ],
)
def test_what_such_a_container_cannot_have(change: dict[str, object], says: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        Asked(body(**change), "open")
    assert f"a container on network open cannot have {says}" in refused.value.message


@pytest.mark.parametrize(
    "endpoints",
    [{"open": {"IPAMConfig": {"IPv4Address": "10.0.0.9"}}}, {"open": {}, "other": {}}],
)
def test_it_has_one_network_and_no_address_of_its_choice(endpoints: dict[str, object]) -> None:
    with pytest.raises(InvalidArgument, match="cannot have"):
        Asked(body() | {"NetworkingConfig": {"EndpointsConfig": endpoints}}, "open")


def test_what_to_do_on_a_host_without_a_place() -> None:
    refused = not_for_containers(types.Network(name="open", attachable=True), {"Image": "x", "Cmd": ["a b"]})
    assert "on hosts whose swarmnet-worker has the same engine" in refused.message
    assert refused.hint == "docker service create --name NAME --network open x 'a b'"


@pytest.mark.parametrize(
    ("network", "own"),
    [
        ({"Scope": "local", "Driver": "bridge"}, True),
        ({"Scope": "local", "Driver": "swarmnet"}, False),  # a worker shows it, to refuse containers there
        ({"Scope": "swarm", "Driver": "overlay"}, False),
    ],
)
def test_which_networks_are_an_engines_own(network: dict[str, str], own: bool) -> None:
    assert is_engines(network) is own
