"""Root rotation finishes only when every node has a certificate from the new root."""

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from tests.support.permissive import ignore
from tests.unit import local_raft as local
from tests.unit.control_api import FakeManagers, make_api, make_swarm

from swarmnet.api.v1 import ca_pb2, control_pb2
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.identity.certificates import digest_of, is_anchored
from swarmnet.core.identity.clients import is_locked_out, put_client
from swarmnet.core.schema import new_state
from swarmnet.core.secret import SecretBytes
from swarmnet.core.store.state import State, Transaction
from swarmnet.core.text.timestamps import duration, stamp
from swarmnet.host.node.identity import new_key, private_pem, signing_request
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.ca.roots import checked_root, issuing, trusted_roots
from swarmnet.manager.ca.tokens import token_of
from swarmnet.manager.cluster import root_rotation
from swarmnet.manager.identity import Caller, CallerRole, set_caller
from swarmnet.manager.server.bootstrap import BootstrapService, CertificateService, Issuer
from swarmnet.manager.store import Store

NOW = datetime.now(UTC)
A, B, C = (Authority.create("cluster", NOW) for _ in range(3))
MANAGER, WORKER = types.ROLE_MANAGER, types.ROLE_WORKER
CONTEXT: Any = None


def swarm(*names: str) -> Store:
    """Return a swarm with these workers, whose certificates root A issued."""
    made = Store(new_state())
    made.attach(local.LocalRaft(made))
    nodes = [local.node(name, number, certificate_root=A.digest) for number, name in enumerate(names, 1)]
    local.fill(made.state, *nodes)
    local.edit(made.state, types.Cluster, "cluster", _with_root_a)
    local.edit(made.state, store.ClusterSecrets, "cluster", _with_secrets)
    return made


def _with_secrets(secrets: store.ClusterSecrets) -> None:
    secrets.root_key_pem = A.key_pem.reveal()
    secrets.worker_token_secret, secrets.manager_token_secret = b"w" * 16, b"m" * 16


def _with_root_a(cluster: types.Cluster) -> None:
    cluster.root_certificate_pem, cluster.root_digest = A.root_pem.decode(), A.digest


def cluster(state: State) -> types.Cluster:
    cluster = state.cluster()
    assert cluster is not None
    return cluster


def held(state: State) -> store.ClusterSecrets:
    secrets = state.get(store.ClusterSecrets, "cluster")
    assert secrets is not None
    return secrets


def begin(made: Store, root: Authority) -> None:
    local.commit(made.state, lambda t: root_rotation.begin(t, root, NOW.timestamp()))


def run(made: Store) -> None:
    local.settle(made.state, root_rotation.plan)


def set_issuer(made: Store, name: str, root: Authority) -> None:
    local.edit(
        made.state, types.Node, f"node-{name}", lambda each: setattr(each, "certificate_root", root.digest)
    )


@pytest.mark.parametrize(
    ("connected", "renews", "after_s", "outcome"),
    [
        (["k"], False, 59, "waits"),
        (["k"], False, 60, "locks out"),
        (["k"], True, 1, "ends"),
        (["other"], False, 1, "locks out"),
    ],
)
def test_rotation_waits_a_minute_for_a_connected_client(connected, renews, after_s, outcome) -> None:
    made, now = swarm(), NOW.timestamp()
    client = types.Client(id="k", renewed_at=stamp(now + (1 if renews else -1)), expires_at=stamp(now + 999))
    local.commit(made.state, lambda transaction: put_client(transaction, client))
    begin(made, B)
    root_rotation.plan(
        deciding := Transaction(made.state), now + after_s, root_rotation.Callers(lambda: connected)
    )
    assert deciding.cluster().HasField("root_rotation") == (outcome == "waits")
    assert is_locked_out(client, deciding.cluster()) == (outcome == "locks out")


def test_rotation_ends_when_every_node_has_rotated_and_drops_the_old_root() -> None:
    made = swarm("w1", "w2")
    tokens = [token_of(role, cluster(made.state), held(made.state)).text() for role in (MANAGER, WORKER)]
    begin(made, B)
    assert digest_of(trusted_roots(cluster(made.state))) == B.digest
    assert trusted_roots(cluster(made.state)) == B.root_pem + A.root_pem
    set_issuer(made, "w1", B)
    run(made)
    assert cluster(made.state).root_digest == A.digest
    set_issuer(made, "w2", B)
    run(made)
    assert trusted_roots(cluster(made.state)) == B.root_pem
    assert digest_of(trusted_roots(cluster(made.state))) == cluster(made.state).root_digest == B.digest
    assert held(made.state).root_key_pem == B.key_pem.reveal()
    assert not held(made.state).next_root_key_pem
    fresh = [token_of(role, cluster(made.state), held(made.state)).text() for role in (MANAGER, WORKER)]
    assert not {each.rpartition("-")[2] for each in tokens} & {each.rpartition("-")[2] for each in fresh}
    assert all(B.digest in each for each in fresh)


@pytest.mark.parametrize("state", [types.NODE_STATE_DOWN, types.NODE_STATE_UNKNOWN])
def test_rotation_waits_for_a_down_node_but_not_a_removed_one(state: types.NodeState.ValueType) -> None:
    made = swarm("w1", "w2")
    local.edit(made.state, types.Node, "node-w2", lambda each: setattr(each, "state", state))
    begin(made, B)
    set_issuer(made, "w1", B)
    run(made)
    assert cluster(made.state).root_digest == A.digest
    local.remove(made.state, types.Node, "node-w2")
    run(made)
    assert cluster(made.state).root_digest == B.digest


def test_endpoint_signing_key_is_replaced_with_the_root() -> None:
    made = swarm("w1")
    begin(made, B)
    assert not cluster(made.state).endpoint_keys.next_public_key
    set_issuer(made, "w1", B)
    run(made)
    assert cluster(made.state).endpoint_keys.next_public_key


def test_a_node_whose_role_is_changing_is_waited_for() -> None:
    """Its other daemon may have got its certificate before the rotation began."""
    made = swarm("w1")
    local.edit(made.state, types.Node, "node-w1", lambda each: setattr(each, "desired_role", MANAGER))
    begin(made, B)
    set_issuer(made, "w1", B)
    run(made)
    assert cluster(made.state).root_digest == A.digest


def test_new_rotation_replaces_one_in_progress() -> None:
    made = swarm("w1", "w2")
    begin(made, B)
    set_issuer(made, "w1", B)
    begin(made, C)
    set_issuer(made, "w2", C)
    run(made)
    assert cluster(made.state).root_digest == A.digest
    assert trusted_roots(cluster(made.state)) == C.root_pem + A.root_pem
    set_issuer(made, "w1", C)
    run(made)
    assert cluster(made.state).root_digest == C.digest


def test_rotating_to_the_current_root_cancels_a_rotation() -> None:
    made = swarm("w1")
    begin(made, B)
    begin(made, A)
    assert trusted_roots(cluster(made.state)) == A.root_pem
    assert not held(made.state).next_root_key_pem
    assert issuing(cluster(made.state), held(made.state)).authority.digest == A.digest


def test_concurrent_join_stops_the_rotation_from_ending() -> None:
    made = swarm("w1")
    begin(made, B)
    set_issuer(made, "w1", B)
    deciding = Transaction(made.state)
    root_rotation.plan(deciding, 0)
    local.put(made.state, local.node("w2", 2, certificate_root=A.digest))
    command = deciding.command(made.now())
    assert command is not None
    made.apply(made.state.index + 1, command.SerializeToString())
    assert cluster(made.state).root_digest == A.digest


# Roots that an operator supplies


def root_like(
    *,
    key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | None = None,
    signer: ec.EllipticCurvePrivateKey | None = None,
    ca: bool = True,
    path_length: int | None = None,
    usage: bool | None = True,
    begins: timedelta = -timedelta(days=1),
    days: int = 5000,
    name: str = "my root",
) -> tuple[bytes, SecretBytes]:
    made = key or new_key()
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    builder = (
        x509.CertificateBuilder(subject, subject, made.public_key(), x509.random_serial_number())
        .not_valid_before(NOW + begins)
        .not_valid_after(NOW + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=ca, path_length=path_length if ca else None), critical=True)
    )
    if usage is not None:
        others = "digital_signature content_commitment key_encipherment data_encipherment key_agreement"
        bits = dict.fromkeys([*others.split(), "crl_sign", "encipher_only", "decipher_only"], False)
        builder = builder.add_extension(x509.KeyUsage(key_cert_sign=usage, **bits), critical=True)
    certificate = builder.sign(signer or made, SHA256())
    pem = made.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return certificate.public_bytes(Encoding.PEM), SecretBytes(pem)


def test_supplied_root_is_used_unchanged() -> None:
    pem, key = root_like(usage=None)
    made = swarm("w1")
    begin(made, checked_root(b"a comment\n" + pem, key, NOW))
    assert issuing(cluster(made.state), held(made.state)).authority.root_pem == pem


GOOD = root_like()
BAD_ROOTS = {
    "no PEM": ((b"nonsense", GOOD[1]), "not a root certificate and its key"),
    "two of them": ((GOOD[0] * 2, GOOD[1]), "not a root certificate and its key"),
    "too long": ((GOOD[0] + b"#" * 70_000, GOOD[1]), "too long"),
    "no key": ((GOOD[0], SecretBytes(b"nonsense")), "not a root certificate and its key"),
    "another's key": ((GOOD[0], private_pem(new_key())), "does not match the certificate"),
    "not signed by itself": (root_like(signer=new_key()), "not a root certificate and its key"),
    "an RSA key": (root_like(key=rsa.generate_private_key(65537, 2048)), "not an ECDSA P-256 key"),
    "another curve": (
        root_like(key=ec.generate_private_key(ec.SECP384R1())),
        "not an ECDSA P-256 key",
    ),
    "no authority": (root_like(ca=False), "may not sign certificates"),
    "another usage": (root_like(usage=False), "may not sign certificates"),
    "no intermediate": (root_like(path_length=0), "allows no intermediate authority"),
    "not valid yet": (root_like(begins=timedelta(days=1)), "not valid yet"),
    "soon over": (root_like(days=364), "expires too soon"),
}


@pytest.mark.parametrize("case", BAD_ROOTS)
def test_unusable_root_is_refused(case: str) -> None:
    (pem, key), message = BAD_ROOTS[case]
    with pytest.raises(InvalidArgument, match=message) as caught:
        checked_root(pem, key, NOW)
    assert "ECDSA P-256" in caught.value.hint


def test_root_that_cannot_cross_sign_another_name_gives_a_hint() -> None:
    pem, key = root_like(path_length=0)
    made = swarm("w1")

    def set_narrow_root(found: types.Cluster) -> None:
        found.root_certificate_pem, found.root_digest = pem.decode(), "narrow"

    local.edit(made.state, types.Cluster, "cluster", set_narrow_root)
    with pytest.raises(FailedPrecondition, match="no intermediate authority of another name") as caught:
        begin(made, B)
    assert "CN=my root" in caught.value.hint
    same_name, its_key = root_like()
    local.edit(
        made.state, store.ClusterSecrets, "cluster", lambda s: setattr(s, "root_key_pem", key.reveal())
    )
    begin(made, checked_root(same_name, its_key, NOW))
    assert cluster(made.state).HasField("root_rotation")


# The API


def api_of(made: Store) -> Any:
    return make_api(made, FakeManagers())


async def test_repeated_request_id_starts_one_rotation() -> None:
    made = swarm("w1")
    request = control_pb2.RotateRootCertificateRequest(request_id="once")
    first = await api_of(made).RotateRootCertificate(request, CONTEXT)
    again = await api_of(made).RotateRootCertificate(request, CONTEXT)
    assert first.cluster.root_rotation.root_digest == again.cluster.root_rotation.root_digest != ""


async def test_rotation_can_set_the_certificate_lifetime() -> None:
    made = swarm("w1")
    request = control_pb2.RotateRootCertificateRequest(certificate_lifetime=duration(3600))
    await api_of(made).RotateRootCertificate(request, CONTEXT)
    assert issuing(cluster(made.state), held(made.state)).lifetime_s == 3600


@pytest.mark.parametrize(
    "fields",
    [
        {"root_certificate_pem": GOOD[0].decode()},
        {"root_key_pem": "key"},
        {"certificate_lifetime": duration(3599)},
        {"certificate_lifetime": duration(11 * 365 * 86400)},
    ],
)
async def test_invalid_request_changes_nothing(fields: dict[str, Any]) -> None:
    made = swarm("w1")
    before = made.state.index
    with pytest.raises(InvalidArgument):
        await api_of(made).RotateRootCertificate(control_pb2.RotateRootCertificateRequest(**fields), CONTEXT)
    assert made.state.index == before


async def test_lifetime_setting_applies_to_nodes_but_not_clients() -> None:
    made = swarm("w1")
    request = control_pb2.UpdateClusterRequest(certificate_lifetime=duration(7200))
    await api_of(made).UpdateCluster(request, CONTEXT)
    issuer = Issuer(made, list)
    for role, lifetime in ((CallerRole.WORKER, timedelta(hours=2)), (CallerRole.CLIENT, timedelta(days=90))):
        answer = issuer.answer(signing_request(new_key()).decode(), "n" * 25, role)
        end = x509.load_pem_x509_certificate(answer.certificate_pem.encode()).not_valid_after_utc
        assert abs(end - datetime.now(UTC) - lifetime) < timedelta(minutes=1)


async def test_update_without_a_setting_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="no setting to change"):
        await api_of(make_swarm()).UpdateCluster(control_pb2.UpdateClusterRequest(), CONTEXT)


# Certificate reports from nodes


def reporter(made: Store, node_id: str, role: CallerRole = CallerRole.WORKER) -> CertificateService:
    set_caller(Caller(node_id, role))
    return CertificateService(made, Issuer(made, list), node_id="", members=tuple)


def report_of(made: Store, node_id: str) -> ca_pb2.ReportCertificateRequest:
    answer = Issuer(made, list).answer(signing_request(new_key()).decode(), node_id, CallerRole.WORKER)
    return ca_pb2.ReportCertificateRequest(
        certificate_pem=answer.certificate_pem, root_certificate_pem=answer.root_certificate_pem
    )


async def test_report_records_the_certificate_and_returns_the_trusted_roots() -> None:
    made = swarm("w1")
    before = report_of(made, "node-w1")
    begin(made, B)
    answer = await reporter(made, "node-w1").ReportCertificate(before, CONTEXT)
    assert answer.root_certificate_pem.encode() == B.root_pem + A.root_pem
    await reporter(made, "node-w1").ReportCertificate(report_of(made, "node-w1"), CONTEXT)
    node = made.state.get(types.Node, "node-w1")
    assert node is not None
    assert (node.certificate_root, list(node.trusted_roots)) == (B.digest, [B.digest, A.digest])
    lifetime = node.certificate_expires_at.ToDatetime(UTC) - datetime.now(UTC)
    assert abs(lifetime - timedelta(days=90)) < timedelta(minutes=5)
    index = made.state.index
    await reporter(made, "node-w1").ReportCertificate(report_of(made, "node-w1"), CONTEXT)
    assert made.state.index <= index + 1


async def test_certificate_from_an_abandoned_root_has_no_issuer() -> None:
    made = swarm("w1")
    begin(made, B)
    of_b = report_of(made, "node-w1")
    begin(made, C)
    await reporter(made, "node-w1").ReportCertificate(of_b, CONTEXT)
    node = made.state.get(types.Node, "node-w1")
    assert node is not None
    assert node.certificate_root == ""


@pytest.mark.parametrize(
    ("certificate", "roots"),
    [
        ("", ""),
        ("nonsense", A.root_pem.decode()),
        (A.root_pem.decode(), A.root_pem.decode()),
        ("another", ""),
    ],
)
async def test_invalid_report_changes_nothing(certificate: str, roots: str) -> None:
    made = swarm("w1")
    request = ca_pb2.ReportCertificateRequest(certificate_pem=certificate, root_certificate_pem=roots)
    if certificate == "another":
        request = report_of(made, "node-w2")
    before = made.state.index
    with pytest.raises(InvalidArgument):
        await reporter(made, "node-w1").ReportCertificate(request, CONTEXT)
    assert made.state.index == before


async def test_demoted_managers_report_does_not_count_for_its_worker() -> None:
    made = swarm("w1")
    begin(made, B)
    await reporter(made, "node-w1", CallerRole.MANAGER).ReportCertificate(report_of(made, "node-w1"), CONTEXT)
    node = made.state.get(types.Node, "node-w1")
    assert node is not None
    assert node.certificate_root == A.digest


async def test_joining_node_counts_as_rotated() -> None:
    made = swarm("w1")
    begin(made, B)
    service = BootstrapService(made, Issuer(made, list), lambda: A.root_pem, refused=ignore)
    token = token_of(WORKER, cluster(made.state), held(made.state))
    request = ca_pb2.IssueCertificateRequest(
        token=token.text(),
        csr_pem=signing_request(new_key()).decode(),
        hostname="w2",
        cluster_version=CURRENT,
    )
    answer = await service.IssueCertificate(request, CONTEXT)
    assert is_anchored(answer.certificate_pem.encode(), A.root_pem)
    set_issuer(made, "w1", B)
    run(made)
    assert cluster(made.state).root_digest == B.digest
