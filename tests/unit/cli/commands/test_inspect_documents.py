"""`swarmnet inspect` has every field of the Docker API, and differs only where the manual says so."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
from tests.unit import sample_swarm as sample
from tests.unit.fake_swarm import Host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.blobs import blob_document
from swarmnet.core.docker.networks import network_document
from swarmnet.core.docker.nodes import node_document
from swarmnet.core.docker.services import service_document

GATEWAY = {
    "node": [node_document(each, "PEM") for each in sample.NODES],
    "network": [network_document(each, {}) for each in sample.NETWORKS],
    "service": [service_document(each, status=True, defaults=True) for each in sample.SERVICES],
    "config": list(map(blob_document, sample.CONFIGS)),
    "secret": list(map(blob_document, sample.SECRETS)),
}
DIFFERENT = {"node": {".Status.Addr", ".ManagerStatus.Addr"}, "network": {".Options", ".Labels"}}


def differences(theirs: Any, ours: Any, path: str = "") -> Iterator[str]:
    if isinstance(theirs, dict) and path != ".Options":
        for name, value in theirs.items():
            yield from differences(value, ours[name], f"{path}.{name}")
    elif theirs != ours:
        yield path


@pytest.mark.parametrize("kind", GATEWAY)
def test_the_cli_has_every_field_of_the_docker_api(host: Host, kind: str) -> None:
    cluster = control.GetClusterResponse(cluster=types.Cluster(root_certificate_pem="PEM"))
    host.manager().answers.update(sample.answers(), GetCluster=[cluster])
    for theirs in GATEWAY[kind]:
        ref = theirs.get("ID") or theirs["Id"]
        (ours,) = json.loads(host.swarmnet(kind, "inspect", ref).out)
        assert set(differences(theirs, ours)) <= DIFFERENT.get(kind, set())
        assert json.loads(host.swarmnet("inspect", "--type", kind, ref).out) == [ours]
        assert host.swarmnet(kind, "inspect", "-f", "{{.ID}}", ref).out == f"{ref}\n"


def test_stored_values_win_over_those_that_docker_sent(host: Host) -> None:
    sent = {"Labels": {"a": "b"}, "EndpointSpec": {"Ports": [{"TargetPort": 80}]}}
    spec = types.ServiceSpec(as_given=json.dumps(sent).encode())
    spec.endpoint.ports.add(target=80, published=30000)
    host.manager().answers["GetService"] = [control.ServiceView(service=types.Service(spec=spec))]
    (ours,) = json.loads(host.swarmnet("service", "inspect", "web").out)
    assert ours["Endpoint"]["Spec"]["Ports"][0]["PublishedPort"] == 30000
    assert ours["Spec"]["Labels"] == {}
    assert ours["Spec"]["TaskTemplate"]["ContainerSpec"]["Isolation"] == "default"
