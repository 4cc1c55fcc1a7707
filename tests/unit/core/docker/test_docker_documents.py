"""Docker API documents have the same shape as a real engine's responses."""

import pytest
from tests.unit.docker_recording import call, differences

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.cluster import cluster_document, engineless_info, swarm_info, version_document
from swarmnet.core.docker.networks import network_document, network_request
from swarmnet.core.docker.nodes import node_document, node_update
from swarmnet.core.docker.swarm_requests import cluster_update, root_request
from swarmnet.core.docker.tasks import task_document
from swarmnet.core.docker.versions import NEWEST, Version, parse_version, split_path, version_error
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.timestamps import stamp

NOW = stamp(1_700_000_000)
META = types.Meta(id="n" * 25, version=7, created_at=NOW, updated_at=NOW)
MANAGER = control.NodeView(
    node=types.Node(meta=META, role=types.ROLE_MANAGER, hostname="m1", address="192.0.2.1:2377", state=1),
    manager_status="Leader",
    self=True,
)
CLUSTER = types.Cluster(meta=META, root_certificate_pem="PEM", address_pools=["10.0.0.0/8"])


def test_node_document_has_dockers_fields() -> None:
    recorded = call("GET", "/nodes/{ID}")["answer"]
    document = node_document(MANAGER, "PEM")

    assert differences(recorded, document) == [
        ".Description.TLSInfo.CertIssuerSubject",
        ".Description.TLSInfo.CertIssuerPublicKey",
    ]
    assert document["ManagerStatus"] == {
        "Leader": True,
        "Reachability": "reachable",
        "Addr": "192.0.2.1:2377",
    }
    assert (document["Spec"]["Role"], document["Status"]) == (
        "manager",
        {"State": "ready", "Addr": "192.0.2.1"},
    )


def test_only_running_tasks_report_host_ports() -> None:
    ports = [
        types.PublishedPort(published=8080, target=80),
        types.PublishedPort(published=9100, target=9101, mode=types.PUBLISH_MODE_HOST),
    ]
    task = types.Task(meta=META, spec=types.ServiceSpec(endpoint=types.EndpointSpec(ports=ports)))
    assert task_document(task, {})["Status"]["PortStatus"] == {}

    task.state = types.TASK_STATE_RUNNING
    published = {"Protocol": "tcp", "TargetPort": 9101, "PublishedPort": 9100, "PublishMode": "host"}
    assert task_document(task, {})["Status"]["PortStatus"] == {"Ports": [published]}


def test_engineless_info_sets_the_host_feature_flags() -> None:
    """Docker CLI 20.10 warns about missing kernel features if these fields are not true."""
    recorded = call("GET", "/info")["answer"]
    asked = {name for name, value in recorded.items() if value is True} - {
        "KernelMemory",
        "KernelMemoryTCP",
        "PidsLimit",
    }
    assert {
        name for name, value in engineless_info("host", "6.1", "x86_64", "1").items() if value is True
    } == asked


def test_swarm_info_has_dockers_fields_except_the_certificate_issuer() -> None:
    recorded = call("GET", "/info", "docker swarm join-token")["answer"]
    document = engineless_info("host", "6.1", "x86_64", "1") | {"Swarm": swarm_info(CLUSTER, [MANAGER])}

    missing = differences(recorded["Swarm"], document["Swarm"])
    assert missing == [".Cluster.TLSInfo.CertIssuerSubject", ".Cluster.TLSInfo.CertIssuerPublicKey"]
    assert document["Swarm"]["NodeID"] == META.id
    assert (
        cluster_document(CLUSTER)["Spec"]["Dispatcher"] == recorded["Swarm"]["Cluster"]["Spec"]["Dispatcher"]
    )


def test_version_lists_swarmnet_as_a_component() -> None:
    recorded = call("GET", "/version")["answer"]

    without_engine = version_document(None, NEWEST, "6.1", "x86_64", "1")
    with_engine = version_document(recorded, Version(1, 41), "6.1", "x86_64", "1")

    assert without_engine["Arch"] == "amd64"
    assert with_engine["Version"] == recorded["Version"]
    assert [each["Name"] for each in with_engine["Components"]][-1] == "swarmnet"


@pytest.mark.parametrize(
    "command", ["docker network create --driver overlay --opt encrypted n", "docker stack deploy"]
)
def test_network_requests_and_documents_match_docker(command: str) -> None:
    asked = network_request(call("POST", "/networks/create", command)["body"])
    recorded = call("GET", "/networks/n")["answer"]
    subnet = types.Subnet(cidr="10.0.1.0/24", gateway="10.0.1.1")
    made = types.Network(
        meta=META, name=asked.name, options=asked.options, encrypted=True, vni=4097, subnets=[subnet]
    )

    document = network_document(made)

    assert dict(asked.options) == {"encrypted": ""}
    assert differences(recorded, document) == []
    assert (document["Options"], document["IPAM"]) == (recorded["Options"], recorded["IPAM"])


@pytest.mark.parametrize(
    ("body", "named"),
    [
        ({"IPAM": {"Config": [{"Gateway": "10.9.0.254"}]}}, "requires a subnet"),
        ({"Scope": "local"}, "the scope 'local'"),
        ({"IPAM": {"Driver": "mine"}}, "IPAM driver"),
        ({"EnableIPv6": True}, "IPv6 subnet"),
        ({"ConfigOnly": True}, "ConfigOnly"),
        ({"Name": 7}, "Name must be a string"),
        ({"Options": {"encrypted": True}}, "Options must be an object with string values"),
        ([], "the body must be an object"),
    ],
)
def test_unsupported_network_option_is_rejected_by_name(body: object, named: str) -> None:
    whole = {"Name": "n", "Driver": "overlay"} | body if isinstance(body, dict) else body
    with pytest.raises(InvalidArgument) as refused:
        network_request(whole)
    assert named in refused.value.message


def test_subnet_details_round_trip() -> None:
    more = {"Gateway": "10.9.0.9", "IPRange": "10.9.0.0/28", "AuxiliaryAddresses": {"a": "10.9.0.5"}}
    config = [{"Subnet": "10.9.0.0/24", **more}, {"Subnet": "fd00:9::/64"}]
    asked = network_request(
        {"name": "n", "driver": "overlay", "EnableIPv6": True, "IPAM": {"Config": config}}
    )
    assert (asked.name, list(asked.subnets)) == ("n", ["10.9.0.0/24", "fd00:9::/64"])
    assert network_document(types.Network(subnets=asked.details))["IPAM"]["Config"] == config[:1]


def test_node_update_replaces_the_whole_spec() -> None:
    body = call("POST", "/nodes/{ID}/update")["body"]
    now = types.Node(meta=META, role=types.ROLE_MANAGER, labels={"old": "1", "zone": "b"})

    asked = node_update("x", 9, body, now)

    assert (dict(asked.labels), list(asked.remove_labels), asked.version) == ({"zone": "a"}, ["old"], 9)
    assert not asked.HasField("role")
    assert node_update("x", 9, body | {"Role": "worker"}, now).role == types.ROLE_WORKER
    with pytest.raises(InvalidArgument, match="unknown node role"):
        node_update("x", 9, {"Labels": {}}, now)


def test_root_rotation_is_requested_by_force_rotate_or_a_certificate() -> None:
    now = cluster_document(CLUSTER)["Spec"]
    for ca_config, asked in (
        ({}, None),
        ({"ForceRotate": 1}, control.RotateRootCertificateRequest()),
        (
            {"SigningCACert": "PEM", "SigningCAKey": "KEY"},
            control.RotateRootCertificateRequest(root_certificate_pem="PEM", root_key_pem="KEY"),
        ),
    ):
        document = now | {"CAConfig": now["CAConfig"] | ca_config}
        assert root_request(document) == asked
        assert cluster_update(document, 7, CLUSTER) == control.UpdateClusterRequest(version=7)


def test_api_versions_are_parsed_and_checked() -> None:
    assert split_path("/v1.41/services") == (Version(1, 41), "/services")
    assert split_path("/services/v1.41/x") == (None, "/services/v1.41/x")
    assert parse_version("1.4x") is None
    assert version_error(Version(1, 99), Version(1, 41)) == (
        "client version 1.99 is too new. Maximum supported API version is 1.41"
    )
    assert "too old" in version_error(Version(1, 5), NEWEST)
    assert version_error(NEWEST, NEWEST) == ""
