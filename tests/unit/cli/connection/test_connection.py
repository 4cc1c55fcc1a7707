"""Tests of connecting to managers: addresses, failover, TLS, certificate renewal and error messages."""

import errno
import fcntl
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from tests.unit.fake_swarm import FakeSwarm, Host

from swarmnet.api.v1 import ca_pb2
from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1.execution_pb2 import ExecInput, ExecOutput
from swarmnet.cli.connection.channels import NOT_A_MANAGER
from swarmnet.cli.connection.endpoint import Endpoint, credentials_in, parse_endpoints
from swarmnet.client import channels
from swarmnet.core.errors import InvalidArgument, Unavailable

DAY = timedelta(days=1)


@pytest.mark.parametrize(
    ("text", "endpoints"),
    [
        ("unix:///run/m.sock", [Endpoint(path="/run/m.sock")]),
        ("m1", [Endpoint(host="m1", port=2377)]),
        ("m1:99, m2", [Endpoint(host="m1", port=99), Endpoint(host="m2", port=2377)]),
        ("tcp://10.0.0.1:2377", [Endpoint(host="10.0.0.1", port=2377)]),
        ("[fd00::1]", [Endpoint(host="fd00::1", port=2377)]),
        ("::1", [Endpoint(host="::1", port=2377)]),
        ("[fd00::1]:99", [Endpoint(host="fd00::1", port=99)]),
    ],
)
def test_parse_valid_hosts(text: str, endpoints: list[Endpoint]) -> None:
    assert list(parse_endpoints(text)) == endpoints


@pytest.mark.parametrize(
    "text", ["unix://run/m.sock", "m1:", ":99", "m1:0", "m1:70000", "http://m1", "m1,", "unix:///a,unix:///b"]
)
def test_parse_rejects_invalid_hosts(text: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid host"):
        parse_endpoints(text)


def test_error_when_no_manager_is_running(host: Host) -> None:
    result = host.swarmnet("network", "ls")
    where = f"unix://{host.run_dir}/manager.sock"
    assert (result.status, result.out) == (1, "")
    assert result.err.splitlines() == [
        f"Error: Cannot connect to the swarmnet manager at {where}. Is swarmnet-manager running?",
        "Reason: no such file or directory.",
    ]


def test_host_option_overrides_the_environment(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SWARMNET_HOST", "unix:///nowhere/from-environment.sock")
    assert "from-environment.sock. Is" in host.swarmnet("network", "ls").err
    assert (
        "from-option.sock. Is" in host.swarmnet("-H", "unix:///nowhere/from-option.sock", "network", "ls").err
    )


def test_cluster_commands_fail_on_a_worker(host: Host) -> None:
    host.worker()
    for line in ("network ls", "service create img", "node rm w1", "key rotate", "swarm join-token worker"):
        result = host.swarmnet(*line.split())
        assert (result.status, result.out, result.err) == (1, "", f"Error: {NOT_A_MANAGER}\n")


def test_worker_socket_as_host_is_refused(host: Host) -> None:
    host.worker()
    result = host.swarmnet("-H", f"unix://{host.run_dir}/worker.sock", "network", "ls")
    assert (result.status, result.err) == (1, f"Error: {NOT_A_MANAGER}\n")


def test_error_when_the_manager_is_not_in_a_swarm(host: Host) -> None:
    host.serve(FakeSwarm("Local"), f"unix://{host.run_dir}/manager.sock")
    result = host.swarmnet("network", "ls")
    assert result.status == 1
    assert "Use `swarmnet swarm init` or `swarmnet swarm join`" in result.err


def test_timeout_warns_that_the_request_may_take_effect(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.manager().answers["RemoveNetwork"] = [grpc.StatusCode.DEADLINE_EXCEEDED]
    result = host.swarmnet("network", "rm", "my-net")
    assert result.status == 1
    assert "did not answer in time\nThe request may still take effect" in result.err


class Authority:
    """A test CA that issues server and client certificates."""

    def __init__(self) -> None:
        self.key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "root")])
        self.root = self._build(name, name, self.key, self.key, DAY, ca=True)

    def _build(
        self,
        subject: x509.Name,
        issuer: x509.Name,
        key: ec.EllipticCurvePrivateKey,
        signer: ec.EllipticCurvePrivateKey,
        life: timedelta,
        *,
        ca: bool,
    ) -> x509.Certificate:
        now = datetime.now(UTC)
        builder = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
        builder = builder.not_valid_before(now - 2 * DAY).not_valid_after(now + life)
        builder = builder.add_extension(x509.BasicConstraints(ca=ca, path_length=None), critical=True)
        names = x509.SubjectAlternativeName([x509.DNSName("swarmnet-manager")])
        return builder.add_extension(names, critical=False).sign(signer, hashes.SHA256())

    def issue(self, role: str, life: timedelta = DAY) -> tuple[bytes, bytes]:
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATIONAL_UNIT_NAME, role)])
        certificate = self._build(subject, self.root.subject, key, self.key, life, ca=False)
        key_pem = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        return key_pem, certificate.public_bytes(serialization.Encoding.PEM)

    def root_pem(self) -> bytes:
        return self.root.public_bytes(serialization.Encoding.PEM)


def _serve_tls(host: Host, authority: Authority) -> tuple[FakeSwarm, str]:
    pair = authority.issue("swarmnet-manager")
    credentials = grpc.ssl_server_credentials([pair], authority.root_pem(), require_client_auth=True)
    fake = FakeSwarm("Control", "CertificateAuthority")
    fake.answers["ListNetworks"] = [control.ListNetworksResponse()]
    return fake, f"127.0.0.1:{host.serve(fake, '127.0.0.1:0', credentials)}"


def _use(
    host: Host, monkeypatch: pytest.MonkeyPatch, root: bytes, pair: tuple[bytes, bytes], where: str
) -> None:
    files = credentials_in(f"{host.run_dir}/.config/swarmnet")
    Path(files.root).parent.mkdir(parents=True)
    for path, content in ((files.root, root), (files.key, pair[0]), (files.certificate, pair[1])):
        Path(path).write_bytes(content)
    monkeypatch.setenv("SWARMNET_HOST", where)
    for name, path in (("CACERT", files.root), ("CERT", files.certificate), ("KEY", files.key)):
        monkeypatch.setenv(f"SWARMNET_{name}", path)


def _closed_port() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


def test_connects_over_mutual_tls_to_the_first_reachable_manager(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority()
    fake, where = _serve_tls(host, authority)
    pair = authority.issue("swarmnet-client")
    _use(host, monkeypatch, authority.root_pem(), pair, f"{_closed_port()},{where}")
    assert host.swarmnet("network", "ls").status == 0
    for name in ("CACERT", "CERT", "KEY"):
        monkeypatch.delenv(f"SWARMNET_{name}")
    assert host.swarmnet("network", "ls").status == 0  # from ~/.config/swarmnet
    assert len(fake.requests["ListNetworks"]) == 2


def test_read_fails_over_to_the_next_manager(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    authority = Authority()
    (first, first_at), (second, second_at) = _serve_tls(host, authority), _serve_tls(host, authority)
    first.answers["ListNetworks"] = [Unavailable("the manager is leaving")]
    _use(
        host, monkeypatch, authority.root_pem(), authority.issue("swarmnet-client"), f"{first_at},{second_at}"
    )
    assert host.swarmnet("network", "ls").status == 0
    assert (len(first.requests["ListNetworks"]), len(second.requests["ListNetworks"])) == (1, 1)


class Relay:
    """A TCP or unix socket proxy that simulates a hung manager: once `dead` is set, it silently stops."""

    def __init__(self, to: str) -> None:
        self.dead = threading.Event()
        self._to = to
        self._open: list[socket.socket] = []
        if to.startswith("/"):
            self.address = f"{to}.relay"
            self._server = socket.create_server(self.address, family=socket.AF_UNIX)
        else:
            self._server = socket.create_server(("127.0.0.1", 0))
            self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _connect(self) -> socket.socket:
        if self._to.startswith("/"):
            sock = socket.socket(socket.AF_UNIX)
            sock.connect(self._to)
            return sock
        host, _, port = self._to.partition(":")
        return socket.create_connection((host, int(port)))

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                ends = self._server.accept()[0], self._connect()
                self._open += ends
                for pair in (ends, ends[::-1]):
                    threading.Thread(target=self._forward, args=pair, daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while (data := source.recv(1 << 16)) and not self.dead.is_set():
                target.sendall(data)

    def cut(self) -> None:
        """End the open connections, and keep accepting new ones."""
        for sock in tuple(self._open):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        for sock in (self._server, *self._open):
            sock.close()


@pytest.mark.parametrize("local", [True, False])
def test_keepalive_ends_a_stream_from_a_hung_manager(
    host: Host, monkeypatch: pytest.MonkeyPatch, keep_grpc_timeout: Callable[[str], None], *, local: bool
) -> None:
    keep_grpc_timeout("grpc.http2.ping_timeout_ms")
    keep_grpc_timeout("grpc.keepalive_timeout_ms")
    monkeypatch.setattr("swarmnet.client.lockout._HANDSHAKE_TIMEOUT_S", 0.1)
    quickly = tuple((name, ms // 10) for name, ms in channels._KEEPALIVE)
    monkeypatch.setattr(channels, "_KEEPALIVE", quickly)
    authority = Authority()
    if local:
        fake, where = host.manager(), f"{host.run_dir}/manager.sock"
    else:
        fake, where = _serve_tls(host, authority)
    relay = Relay(where)

    def talk(requests: Iterator[ExecInput], context: grpc.ServicerContext) -> Iterator[ExecOutput]:
        yield ExecOutput(out=b"begun\n")
        relay.dead.set()
        yield from (ExecOutput() for _ in requests)

    fake.dialogue = talk
    if local:
        monkeypatch.setenv("SWARMNET_HOST", f"unix://{relay.address}")
    else:
        _use(host, monkeypatch, authority.root_pem(), authority.issue("swarmnet-client"), relay.address)
    result = host.swarmnet("exec", "web.1", "cat")
    relay.close()
    assert result.status == 1
    assert relay.address in result.err
    assert "credentials" not in result.err


@pytest.mark.parametrize("case", ["expired", "another cluster", "wrong role", "wrong root"])
def test_certificate_problem_is_diagnosed(host: Host, monkeypatch: pytest.MonkeyPatch, case: str) -> None:
    authority, other = Authority(), Authority()
    _, where = _serve_tls(host, authority)
    root, pair, expected = {
        "expired": (authority, authority.issue("swarmnet-client", -DAY), "cert.pem expired on 20"),
        "another cluster": (authority, other.issue("swarmnet-client"), "was not issued by the cluster of"),
        "wrong role": (other, other.issue("swarmnet-worker"), "does not have the role"),
        "wrong root": (other, other.issue("swarmnet-client"), "the manager has another root"),
    }[case]
    _use(host, monkeypatch, root.root_pem(), pair, where)
    result = host.swarmnet("network", "ls")
    assert (result.status, result.out) == (1, "")
    assert result.err.startswith(f"Error: this client is locked out of the manager at {where}: ")
    assert expected in result.err
    assert "`swarmnet swarm credentials create DIR` on a manager" in result.err


@pytest.mark.parametrize("rotating", [False, True])
def test_lost_connection_does_not_blame_valid_credentials(host, monkeypatch, rotating):
    authority = Authority()
    fake, where = _serve_tls(host, authority)
    relay = Relay(where)

    def talk(requests, context):
        relay.cut()
        yield from (ExecOutput() for _ in requests)

    fake.dialogue = talk
    roots = authority.root_pem() + (Authority().root_pem() if rotating else b"")
    _use(host, monkeypatch, roots, authority.issue("swarmnet-client"), relay.address)
    result = host.swarmnet("exec", "web.1", "cat")
    relay.close()
    assert result.status == 1
    assert "\nTry again. If it keeps failing, check that the daemon is running" in result.err
    assert ("credentials create" in result.err) == rotating


@pytest.mark.parametrize("line", ["network ls", "swarm leave"])
def test_forbidden_socket_advises_root_in_any_language(host, monkeypatch, line):
    def refuse(*_):
        raise OSError(errno.EACCES, "Keine Berechtigung")

    monkeypatch.setattr(socket.socket, "connect", refuse)
    result = host.swarmnet(*line.split())
    assert result.status == 1
    assert "run the command as root" in result.err


def _client_due_for_renewal(host: Host, monkeypatch: pytest.MonkeyPatch) -> tuple[FakeSwarm, dict[str, Path]]:
    authority = Authority()
    fake, where = _serve_tls(host, authority)
    fake.requests_renewal = True
    fake.answers["IssueClientCertificate"] = [
        ca_pb2.IssueCertificateResponse(certificate_pem="CERT", root_certificate_pem="ROOTS")
    ]
    _use(host, monkeypatch, authority.root_pem(), authority.issue("swarmnet-client"), where)
    files = credentials_in(f"{host.run_dir}/.config/swarmnet")
    return fake, {"ca": Path(files.root), "cert": Path(files.certificate), "key": Path(files.key)}


def test_renewal_updates_the_files_and_keeps_the_key(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    fake, files = _client_due_for_renewal(host, monkeypatch)
    key = files["key"].read_bytes()
    result = host.swarmnet("network", "ls")
    assert (result.status, result.err) == (0, "")
    assert (files["cert"].read_text(), files["ca"].read_text()) == ("CERT", "ROOTS")
    assert files["key"].read_bytes() == key
    (request,) = fake.requests["IssueClientCertificate"]
    csr = x509.load_pem_x509_csr(request.csr_pem.encode())
    assert csr.public_key() == serialization.load_pem_private_key(key, None).public_key()


def test_client_that_still_trusts_an_old_root_renews(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    fake, files = _client_due_for_renewal(host, monkeypatch)
    fake.requests_renewal = False
    one = files["ca"].read_bytes()
    files["ca"].write_bytes(one + Authority().root_pem())
    answer = ca_pb2.IssueCertificateResponse(certificate_pem="CERT", root_certificate_pem=one.decode())
    fake.answers["IssueClientCertificate"] = [answer]
    assert host.swarmnet("network", "ls").err == ""
    assert (files["ca"].read_bytes(), files["cert"].read_text()) == (one, "CERT")


def test_failed_renewal_warns_but_the_command_succeeds(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    fake, files = _client_due_for_renewal(host, monkeypatch)
    fake.answers["IssueClientCertificate"] = [Unavailable("the manager is leaving")]
    before = {name: path.read_bytes() for name, path in files.items()}
    result = host.swarmnet("network", "ls")
    assert result.status == 0
    assert result.err == (
        f"Warning: cannot renew {files['cert']}: the manager is leaving\n"
        "Run `swarmnet swarm credentials create DIR` on a manager to create new credentials.\n"
    )
    assert {name: path.read_bytes() for name, path in files.items()} == before


def test_renewal_is_skipped_while_another_process_renews(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    fake, files = _client_due_for_renewal(host, monkeypatch)
    descriptor = os.open(files["cert"].parent, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    assert host.swarmnet("network", "ls").err == ""
    assert fake.requests["IssueClientCertificate"] == []
    os.close(descriptor)
    assert host.swarmnet("network", "ls").err == ""
    assert len(fake.requests["IssueClientCertificate"]) == 1


def test_tcp_without_a_certificate_fails(host: Host) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        where = f"127.0.0.1:{server.getsockname()[1]}"
        result = host.swarmnet("-H", where, "network", "ls")
    assert (result.status, result.out) == (1, "")
    assert result.err.startswith(f"Error: no client certificate for {where}\nSet SWARMNET_CACERT, ")


def test_incomplete_certificate_variables_fail(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SWARMNET_CERT", "/nowhere/cert.pem")
    result = host.swarmnet("-H", _closed_port(), "network", "ls")
    assert result.err.startswith("Error: SWARMNET_CACERT, SWARMNET_KEY not set\n")


def test_missing_certificate_file_fails(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("CACERT", "CERT", "KEY"):
        monkeypatch.setenv(f"SWARMNET_{name}", f"/nowhere/{name}")
    with socket.create_server(("127.0.0.1", 0)) as server:
        result = host.swarmnet("-H", f"127.0.0.1:{server.getsockname()[1]}", "network", "ls")
    assert result.err.startswith("Error: cannot read /nowhere/")


@pytest.mark.slow
def test_help_and_bad_options_load_neither_grpc_nor_rich() -> None:
    code = "import sys; from swarmnet.cli.main import main; main(sys.argv[1:]); print(*sys.modules)"
    for line in (["--help"], ["nonsense"], ["network", "create", "--nonsense"]):
        run = subprocess.run(
            [sys.executable, "-c", code, *line],
            capture_output=True, text=True, check=True, env={**os.environ, "NO_COLOR": "1"},
        )  # fmt: skip
        loaded = set(run.stdout.split())
        assert "click" in loaded
        assert loaded.isdisjoint({"grpc", "rich", "asyncio", "cryptography"})
