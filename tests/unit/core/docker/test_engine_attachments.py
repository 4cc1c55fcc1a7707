"""Standalone containers on attachable networks: request rewriting and unsupported options."""

from __future__ import annotations

from typing import Any

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.containers import container_network_error
from swarmnet.core.docker.engine_attachments import AttachedContainerRequest
from swarmnet.core.docker.networks import is_engine_local
from swarmnet.core.errors import InvalidArgument

ENDPOINTS = {"open": {"Aliases": ["web"], "IPAMConfig": None, "Links": []}}


def body(**host: object) -> dict[str, Any]:
    """Return the body that the docker CLI sends for `docker run --network open -h guest`."""
    return {
        "Hostname": "guest",
        "Image": "nginx",
        "ExposedPorts": {"80/tcp": {}},
        "Labels": {"a": "b"},
        "HostConfig": {"NetworkMode": "open", "AutoRemove": True, "RestartPolicy": {"Name": "no"}, **host},
        "NetworkingConfig": {"EndpointsConfig": ENDPOINTS},
    }


def test_container_joins_its_attachments_namespace() -> None:
    request = AttachedContainerRequest(body(), "open")
    rewritten = request.rewritten("task1", "c0ffee")
    assert request.hostname == "guest"
    assert request.warnings() == ["alias web will not resolve on network open"]
    assert rewritten["HostConfig"].pop("NetworkMode") == "container:c0ffee"
    assert rewritten == {
        "Image": "nginx",
        "Labels": {"a": "b", "swarmnet.place": "task1"},
        "HostConfig": {"AutoRemove": True, "RestartPolicy": {"Name": "no"}},
    }


def test_keys_are_case_insensitive() -> None:
    rewritten = AttachedContainerRequest(
        {"image": "x", "hostconfig": {"networkmode": "open"}, "labels": None}, "open"
    ).rewritten("t", "c")
    assert rewritten == {
        "image": "x",
        "HostConfig": {"NetworkMode": "container:c"},
        "Labels": {"swarmnet.place": "t"},
    }


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"PortBindings": {"80/tcp": [{"HostPort": "80"}]}}, "-p"),
        ({"PublishAllPorts": True}, "-P"),
        ({"Dns": ["192.0.2.1"]}, "--dns"),
        ({"ExtraHosts": ["a:192.0.2.1"]}, "--add-host"),
        ({"Privileged": True}, "--privileged: it could reconfigure its network"),
        ({"CapAdd": ["SYS_NICE", "cap_net_admin"]}, "--cap-add cap_net_admin: it could reconfigure"),
        ({"CapAdd": ["ALL"]}, "--cap-add ALL"),
        ({"RestartPolicy": {"Name": "always"}}, "--restart always: its attachment does not survive"),
    ],
)
def test_unsupported_option_is_rejected_by_name(change: dict[str, object], message: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        AttachedContainerRequest(body(**change), "open")
    assert f"a container on network open cannot have {message}" in refused.value.message


@pytest.mark.parametrize(
    "endpoints",
    [{"open": {"IPAMConfig": {"IPv4Address": "10.0.0.9"}}}, {"open": {}, "other": {}}],
)
def test_static_address_and_second_network_are_rejected(endpoints: dict[str, object]) -> None:
    with pytest.raises(InvalidArgument, match="cannot have"):
        AttachedContainerRequest(body() | {"NetworkingConfig": {"EndpointsConfig": endpoints}}, "open")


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


def test_hostname_defaults_to_the_containers_name() -> None:
    request = AttachedContainerRequest({"Domainname": "example.test"}, "open", "/box")
    assert (request.hostname, request.warnings()) == ("box", ["--domainname has no effect on network open"])
