"""`status`, `node` and `encryption verify` on a store-mode host, against a fake worker."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.unit.fake_swarm import FakeSwarm, Host, make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import encryption_pb2 as encryption
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.doctor import host_checks
from swarmnet.core.errors import NotAManager
from swarmnet.core.network.keys import rotation
from swarmnet.core.network.kvstore.cache import StoreCache
from swarmnet.core.network.kvstore.overview import hosts_without_authentication, node_views, with_answers
from swarmnet.core.secret import SecretBytes

_URL = "etcd://192.0.2.9:2379"
_BLOCKED = types.NodeCondition(
    kind=types.CONDITION_KIND_BLOCKED,
    peer_node_id="id2",
    peer_address="192.0.2.2",
    transport=types.TRANSPORT_VXLAN,
    port=4789,
)


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    yield from make_host(tmp_path, capsys, monkeypatch)


@pytest.fixture
def worker(host: Host) -> FakeSwarm:
    fake = FakeSwarm("Local", "Control", "ClusterStore")
    fake.answers = {
        "GetInfo": [local.LocalInfo(cluster_store=_URL)],
        "GetRaftStatus": [NotAManager.in_store_mode()],
        "ListKeys": [control.ListKeysResponse()],
    }
    host.serve(fake, f"unix://{host.run_dir}/worker.sock")
    return fake


def cluster(
    *, present: str = "123", connected: bool = True, blocked: bool = False, third: str = "h3"
) -> local.StoreStatus:
    """Return what h1 knows of three hosts, of which the `present` numbers hold their leases."""
    cache = StoreCache(())
    for index, name in enumerate(("h1", "h2", third), 1):
        cache.hosts[index] = shared.SharedHost(
            id=f"id{index}", index=index, hostname=name, data_path_address=f"192.0.2.{index}"
        )
        if str(index) in present:
            cache.present[index] = shared.SharedPresence(host_id=f"id{index}")
    capabilities = types.NodeCapabilities(conditions=[_BLOCKED] * blocked)
    nodes = node_views(cache, cache.hosts[1], capabilities, is_connected=connected)
    return local.StoreStatus(url=_URL, connected=connected, nodes=nodes, authenticates=True)


def problems(host: Host, worker: FakeSwarm, status: local.StoreStatus) -> dict[str, str]:
    """Return the fix for each message of `status` that is not ok, and check its exit status."""
    worker.answers["GetStoreStatus"] = [status]
    result = host.swarmnet("status", "--format", "json")
    rows = [json.loads(line) for line in result.out.splitlines()]
    found = {row["Message"]: row["Fix"] for row in rows if row["State"] != "ok"}
    assert (result.status, result.err) == (2 if found else 0, "")
    return found


def test_a_healthy_cluster(host: Host, worker: FakeSwarm) -> None:
    status = cluster()
    status.keys.add(name="blue", scope=rotation.first_epoch("n", time.time(), 12.1 * 3600))
    assert not problems(host, worker, status)
    assert host.swarmnet("status").out.splitlines() == [
        f"ok       store           connected to {_URL}",
        "ok       hosts           3 of 3 hosts present",
        "ok       keys            1 scope, each with one key, next rotation in 12 hours",
        "ok       authentication  records are authenticated, and encrypted networks use pair keys",
    ]


def test_each_silent_host_is_named_instead_of_its_dead_tunnel(host: Host, worker: FakeSwarm) -> None:
    status = cluster(present="1", blocked=True)
    status.addresses["id2"] = 3
    found = problems(host, worker, status)
    assert list(found) == [
        "h2 (192.0.2.2) is silent, and holds 3 addresses",
        "h3 (192.0.2.3) is silent, and holds 0 addresses",
    ]
    assert "`swarmnet node rm h2`" in next(iter(found.values()))


@pytest.mark.parametrize("name", ["h2", "self", "--force", ""])
def test_a_host_whose_name_cannot_select_it_is_removed_by_id(
    host: Host, worker: FakeSwarm, name: str
) -> None:
    (fix,) = problems(host, worker, cluster(present="12", third=name)).values()
    assert "`swarmnet node rm id3`" in fix


def test_without_the_store_no_host_is_silent_and_dead_tunnels_still_show(
    host: Host, worker: FakeSwarm
) -> None:
    status = cluster(present="", connected=False, blocked=True)
    status.store_error = "the cluster store denies access"
    assert list(problems(host, worker, status)) == [
        "the cluster store denies access",
        "UDP port 4789 from h2 (192.0.2.2) does not reach h1: unencrypted networks are cut",
    ]


def test_an_error_comes_with_its_own_remedy(host: Host, worker: FakeSwarm) -> None:
    status = cluster(connected=False)
    status.store_error, status.errors[:] = "another cluster", ["a copy"]
    status.hints.update({"another cluster": "Remove the cache.", "a copy": "Remove the id."})
    assert problems(host, worker, status) == dict(status.hints)


def test_errors_of_this_host_of_keys_and_of_records(host: Host, worker: FakeSwarm) -> None:
    status = cluster(present="23")
    status.errors.append("host h9 has the address 192.0.2.1 already")
    for id_ in ("id3", "id2"):
        status.key_errors.add(host_id=id_, network="blue", error="no ESP")
    status.unauthentic.append("hosts/7")
    status.unauthentic_count = 1
    assert list(problems(host, worker, status)) == [
        "host h9 has the address 192.0.2.1 already",
        "this host is not registered in the cluster store",
        "h2, h3 cannot set up network blue: no ESP",
        "ignoring 1 record that failed authentication, such as hosts/7",
    ]


def test_stuck_rotations(host: Host, worker: FakeSwarm) -> None:
    status = cluster()
    view = status.keys.add(name="blue", scope=rotation.first_epoch("n", time.time() - 5000, 3600))
    assert list(problems(host, worker, status)) == ["the rotation of blue is overdue"]
    view.scope.phase = types.ROTATION_PHASE_PREPARE
    assert list(problems(host, worker, status)) == ["the rotation of blue is overdue"]
    view.waiting_for.append("id2")
    assert list(problems(host, worker, status)) == ["1 of 1 are being rotated, waiting for h2"]


def test_the_hosts_that_keep_authentication_off_are_no_failure(host: Host, worker: FakeSwarm) -> None:
    status = cluster()
    status.MergeFrom(local.StoreStatus(older_host_ids=["id2"], keyless_host_ids=["id3"]))
    status.authenticates = False
    assert not problems(host, worker, status)
    reasons = "a release before 0.8.0 on h2; no key file, or a different one, on h3"
    assert f"are off: {reasons}\n" in host.swarmnet("status").out


@pytest.mark.parametrize(("own", "keyless"), [(1, ["id2", "id3"]), (2, ["id2"])])
def test_a_host_without_a_key_file_blames_only_hosts_that_have_none(own: int, keyless: list[str]) -> None:
    key_files = {1: [SecretBytes(b"a" * 32)], 2: [], 3: [SecretBytes(b"b" * 32)], 4: []}
    cache = StoreCache(key_files[own])
    for index, key_file in key_files.items():
        record = shared.SharedHost(id=f"id{index}", index=index, version="0.8.0" if index < 4 else "")
        cache.apply({f"hosts/{index}": (StoreCache(key_file).serialize(f"hosts/{index}", record), 1)}, 0)
    assert hosts_without_authentication(cache, f"id{own}") == (["id4"], keyless)


def test_text_from_the_store_cannot_forge_a_line_or_control_the_terminal(
    host: Host, worker: FakeSwarm
) -> None:
    status = cluster(present="12", third="h3\nok \x1b[2J")
    status.key_errors.add(host_id="id2", network="blue", error="no\nok \x1b[2J")
    worker.answers["GetStoreStatus"] = [status]
    printed = host.swarmnet("status").out
    assert "\x1b" not in printed
    assert [line.split()[1] for line in printed.splitlines() if line[:2] == "ok"] == [
        "store",
        "authentication",
    ]


def test_doctor_names_a_silent_host(host: Host, worker: FakeSwarm, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_checks, "host_findings", lambda *_: ())
    worker.answers["GetStoreStatus"] = [cluster(present="12")]
    result = host.swarmnet("doctor")
    assert result.status == 2
    assert "h3 (192.0.2.3) is silent" in result.out


@pytest.mark.parametrize(
    ("counts", "outbound", "inbound"),
    [
        ({}, "encrypted", "encrypted"),
        ({"plaintext_out": 1}, "IN CLEAR", "encrypted"),
        ({"plaintext_in": 1}, "encrypted", "IN CLEAR"),
        ({"encrypted": 9}, "not sent", "encrypted"),
        ({"seen_out": 9}, "not seen", "encrypted"),
        ({"decrypted": 0}, "encrypted", "not received"),
        ({"seen_in": 0}, "encrypted", "not seen"),
        ({"seen_in": 0, "plaintext_in": 9}, "encrypted", "encrypted"),  # offload decrypts before the capture
        ({"answered": False}, "no reply", "no reply"),
        ({"answered": False, "plaintext_in": 1}, "no reply", "IN CLEAR"),
    ],
)
def test_verify_judges_both_directions_by_this_hosts_counts(
    host: Host, worker: FakeSwarm, counts: dict[str, int], outbound: str, inbound: str
) -> None:
    given = {"sent": 10, "encrypted": 19, "seen_out": 19, "decrypted": 9, "seen_in": 9} | counts
    answered = {"id2": bool(given.pop("answered", True))}
    probes = encryption.NodeProbes(peers=[{"peer_node_id": "id2", **given}, {"peer_node_id": "id3"}])
    described = with_answers(probes, answered, cluster(present="12").nodes)
    worker.answers["VerifyEncryption"] = [control.VerifyEncryptionResponse(nodes=[described])]
    result = host.swarmnet("encryption", "verify", "blue", "--format", "{{.From}} {{.To}} {{.Verdict}}")
    assert result.out.splitlines() == [f"h1 h2 {outbound}", f"h2 h1 {inbound}"]
    assert result.status == (0 if outbound == inbound == "encrypted" else 1)
    assert "Not verified: h3 is silent\n" in result.err
