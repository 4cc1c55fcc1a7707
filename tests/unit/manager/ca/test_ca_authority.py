import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import BadToken, InvalidArgument
from swarmnet.core.identity.certificates import digest_of
from swarmnet.core.identity.tokens import JoinToken, parse_token
from swarmnet.core.secret import SecretBytes
from swarmnet.host.node.identity import Identity, make_request, new_key, signing_request
from swarmnet.manager.ca.authority import Authority, Subject
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.ca.tokens import role_of, token_of
from swarmnet.manager.identity import CallerRole

NOW = datetime(2026, 1, 1, tzinfo=UTC)
CLUSTER, NODE = "c" * 25, "n" * 25


def issued(authority: Authority, role: CallerRole = CallerRole.WORKER) -> Identity:
    own = make_request()
    certificate = authority.issue(own.pem, Subject(NODE, role, CLUSTER), NOW)
    return Identity(certificate, own.key, authority.root_pem)


def test_a_certificate_names_node_role_and_cluster_for_ninety_days() -> None:
    credentials = issued(Authority.create(CLUSTER, NOW))
    assert (credentials.node_id, credentials.role, credentials.cluster_id) == (
        NODE,
        "swarmnet-worker",
        CLUSTER,
    )
    assert credentials.fits()
    assert credentials.expires_at() == NOW + timedelta(days=90)


@pytest.mark.parametrize(
    ("role", "names"),
    [
        (CallerRole.MANAGER, [NODE, "swarmnet-manager"]),
        (CallerRole.WORKER, [NODE]),
        (CallerRole.CLIENT, [NODE]),
    ],
)
def test_only_manager_certificates_have_the_manager_dns_name(role: CallerRole, names: list[str]) -> None:
    certificate = x509.load_pem_x509_certificate(issued(Authority.create(CLUSTER, NOW), role).certificate_pem)
    alternative_names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert alternative_names.get_values_for_type(x509.DNSName) == names
    assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca


def test_loaded_authority_issues_under_the_same_root() -> None:
    first = Authority.create(CLUSTER, NOW)
    again = Authority.load(first.root_pem, first.key_pem)
    assert again.digest == first.digest == digest_of(first.root_pem)
    assert issued(again).fits()


def test_certificate_does_not_verify_under_another_root() -> None:
    own, other = Authority.create(CLUSTER, NOW), Authority.create(CLUSTER, NOW)
    good = issued(own)
    assert not Identity(good.certificate_pem, good.key, other.root_pem).fits()


def _request_by(key: ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey) -> bytes:
    algorithm = SHA256() if isinstance(key, ec.EllipticCurvePrivateKey) else None
    name = x509.Name([])
    made = x509.CertificateSigningRequestBuilder().subject_name(name).sign(key, algorithm)
    return made.public_bytes(Encoding.PEM)


def _with_a_broken_signature() -> bytes:
    der = bytearray(x509.load_pem_x509_csr(signing_request(new_key())).public_bytes(Encoding.DER))
    der[-1] ^= 1
    return x509.load_der_x509_csr(bytes(der)).public_bytes(Encoding.PEM)


@pytest.mark.parametrize(
    ("csr", "message"),
    [
        (b"", "not a certificate signing request"),
        (b"-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n", "not a cert"),
        (b"x" * 20_000, "too long"),
        (_request_by(ec.generate_private_key(ec.SECP384R1())), "not for an ECDSA P-256 key"),
        (_request_by(ed25519.Ed25519PrivateKey.generate()), "not for an ECDSA P-256 key"),
        (_with_a_broken_signature(), "not signed with its own key"),
    ],
)
def test_bad_requests_get_no_certificate(csr: bytes, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        Authority.create(CLUSTER, NOW).issue(csr, Subject(NODE, CallerRole.WORKER, CLUSTER), NOW)


def test_renewal_falls_between_half_and_four_fifths_of_the_life() -> None:
    credentials = issued(Authority.create(CLUSTER, NOW))
    assert abs(credentials.renew_at(0) - (NOW + timedelta(days=45))) < timedelta(seconds=1)
    assert abs(credentials.renew_at(1) - (NOW + timedelta(days=72))) < timedelta(seconds=1)


def _secrets() -> store.ClusterSecrets:
    return store.ClusterSecrets(worker_token_secret=b"w" * 16, manager_token_secret=b"m" * 16)


CLUSTER_OBJECT = types.Cluster(root_digest="0" + "d" * 49)


@pytest.mark.parametrize("role", [types.ROLE_WORKER, types.ROLE_MANAGER])
def test_token_grants_its_role(role: types.Role.ValueType) -> None:
    token = parse_token(token_of(role, CLUSTER_OBJECT, _secrets()).text())
    assert role_of(token, CLUSTER_OBJECT, _secrets()) == role


@pytest.mark.parametrize(
    "token",
    [
        JoinToken("0" + "d" * 49, SecretBytes(b"x" * 16)),
        JoinToken("e" * 50, SecretBytes(b"w" * 16)),
        JoinToken("e" * 50, SecretBytes(b"m" * 16)),
    ],
)
def test_wrong_token_is_refused(token: JoinToken) -> None:
    with pytest.raises(BadToken, match="A valid join token is necessary"):
        role_of(token, CLUSTER_OBJECT, _secrets())


def test_identity_files_are_private_and_read_back(tmp_path: Path) -> None:
    files = ManagerFiles(tmp_path)
    assert files.load() is None
    saved = issued(Authority.create(CLUSTER, NOW))
    files.save(saved)
    assert files.load() == saved
    assert files.lock.keks() == files.lock.keks()
    modes = {each.name: each.stat().st_mode & 0o777 for each in tmp_path.rglob("*")}
    assert modes == {
        "certificates": 0o700,
        "node.pem": 0o600,
        "node.key": 0o600,
        "root.pem": 0o600,
        "kek": 0o600,
        "node-id": 0o600,
        "node-key": 0o600,
    }


def test_erasing_leaves_an_empty_directory(tmp_path: Path) -> None:
    files = ManagerFiles(tmp_path)
    files.save(issued(Authority.create(CLUSTER, NOW)))
    files.lock.keks()
    (tmp_path / "raft").mkdir()
    (tmp_path / "raft" / "journal").touch()
    files.erase()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("interrupted_at", ["node.pem", "kek", "raft"])
def test_an_interrupted_erasure_is_finished(
    tmp_path: Path, interrupted_at: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leftovers must not be mistaken for a state directory that lost its key or certificate."""
    files = ManagerFiles(tmp_path)
    files.save(issued(Authority.create(CLUSTER, NOW)))
    (tmp_path / "raft").mkdir()

    def die(path: Path, **_: object) -> None:
        if path.name == interrupted_at:
            raise KeyboardInterrupt
        real(path, missing_ok=True) if path.is_file() else real_tree(path)

    real, real_tree = Path.unlink, shutil.rmtree
    with monkeypatch.context() as killed:
        killed.setattr(Path, "unlink", die)
        killed.setattr(shutil, "rmtree", die)
        with pytest.raises(KeyboardInterrupt):
            files.erase()
    assert list(tmp_path.iterdir())
    ManagerFiles(tmp_path).clean_up_after_crash()
    assert list(tmp_path.iterdir()) == []


def test_interrupted_join_is_discarded_unless_the_identity_was_saved(tmp_path: Path) -> None:
    files = ManagerFiles(tmp_path)
    files.begin()
    files.lock.make(1, SecretBytes(b"u" * 32))
    files.clean_up_after_crash()
    assert list(tmp_path.iterdir()) == []
    files.begin()
    files.save(saved := issued(Authority.create(CLUSTER, NOW)))
    files.clean_up_after_crash()
    assert files.load() == saved
