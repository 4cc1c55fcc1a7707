"""A failed lookup or pull names its cause: the proxy, or credentials and how to renew them.

All servers are on loopback. Only the mock proxy knows the registry by the name `registry.test`.
"""

import asyncio
import os
import re
import socket
import ssl
import subprocess
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.local_raft import edit
from tests.unit.worker.orchestrator.images.test_registry_faults import Registry, Reply, registry, start

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.registry import jobs, settings
from swarmnet.host.registry.client import Patience, Repository
from swarmnet.host.registry.failures import Temporary
from swarmnet.host.registry.proxies import proxy_for
from swarmnet.worker.orchestrator.images.images import ImageStore

__all__ = ["registry", "start"]

IMAGE, ONCE = "registry.test/app:1", Patience((), 0)
LOGIN = types.RegistryAuth(username="me", password="correct horse")
RENEW = "Log in with `docker login`, and run `swarmnet service update --with-registry-auth SERVICE`"
REPEAT = "Log in with `docker login`, and repeat the command with --with-registry-auth"


class MockProxy(ThreadingHTTPServer):
    """A proxy that tunnels to `target` on loopback. Without one, and to plain HTTP, it answers `status`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _ProxyHandler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.target: Registry | None = None
        self.status, self.body = 502, b""
        self.logins: list[str | None] = []


class _ProxyHandler(BaseHTTPRequestHandler):
    server: MockProxy

    def do_CONNECT(self) -> None:
        self.server.logins.append(self.headers["Proxy-Authorization"])
        if self.server.target is None:
            return self.do_GET()
        with socket.create_connection(("127.0.0.1", self.server.target.server.server_port)) as target:
            self.send_response(200)
            self.end_headers()
            Thread(target=_relay, args=(self.connection, target), daemon=True).start()
            return _relay(target, self.connection)

    def do_GET(self) -> None:
        self.send_response(self.server.status)
        self.send_header("Content-Length", str(len(self.server.body)))
        self.end_headers()
        self.wfile.write(self.server.body)


def _relay(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(1 << 16):
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_WR)


@pytest.fixture(autouse=True)
def _environment(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in [each for each in os.environ if each.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    resolve = socket.getaddrinfo

    def only_loopback(host: str, *rest: Any) -> Any:
        assert host == "127.0.0.1"
        return resolve(host, *rest)

    monkeypatch.setattr(socket, "getaddrinfo", only_loopback)
    monkeypatch.setenv(settings.ALLOWED, "127.0.0.1,registry.test")
    monkeypatch.setenv(settings.CERTIFICATES, str(tmp_path / "certs"))


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[MockProxy]:
    with MockProxy() as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("HTTPS_PROXY", f"http://me:horse@{server.address}")
        yield server
        server.shutdown()


@pytest.fixture
def dead(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Set a proxy that refuses connections, and yield its address."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{reserved.getsockname()[1]}"
        monkeypatch.setenv("HTTPS_PROXY", f"http://me:horse@{address}")
        yield address


@pytest.fixture
def tls(tmp_path: Path) -> ssl.SSLContext:
    """Return a server's context, with a certificate that is trusted for registry.test."""
    (folder := tmp_path / "certs/registry.test").mkdir(parents=True)
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=a -keyout key"
    subprocess.run(
        f"{new} -out ca.crt -addext subjectAltName=DNS:registry.test".split(), cwd=folder, check=True
    )
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(folder / "ca.crt", folder / "key")
    return context


@pytest.fixture
def direct(registry: Registry, monkeypatch: pytest.MonkeyPatch) -> Registry:
    """Let this process reach the registry as registry.test, by plain HTTP and without a proxy."""
    resolve = socket.getaddrinfo

    def to_loopback(host: str, port: int, *rest: Any) -> Any:
        if host == "registry.test":
            host, port = "127.0.0.1", registry.server.server_port
        return resolve(host, port, *rest)

    monkeypatch.setattr(socket, "getaddrinfo", to_loopback)
    monkeypatch.setenv(settings.INSECURE, "registry.test")
    return registry


def failure() -> str:
    with pytest.raises(Temporary) as raised:
        Repository(IMAGE, {}, ONCE).manifest("1")
    assert "horse" not in str(raised.value)
    return str(raised.value)


async def refusal_of_create(image: str, auth: types.RegistryAuth | None = None) -> str:
    swarm = make_swarm()
    cluster = swarm.state.cluster().meta.id
    edit(swarm.state, types.Cluster, cluster, lambda each: setattr(each, "cluster_version", CURRENT))
    request = control.CreateServiceRequest(spec=types.ServiceSpec(name="a", image=image), registry_auth=auth)
    with pytest.raises(FailedPrecondition) as raised:
        await make_api(swarm, FakeManagers()).CreateService(request, NO_CONTEXT)
    return raised.value.message


@pytest.mark.parametrize(
    ("entries", "bypassing", "proxied"),
    [
        ("corp.test", "corp.test a.b.corp.test:5000 A.Corp.Test corp.test.", "mycorp.test"),
        (".corp.test", "corp.test a.corp.test", "mycorp.test"),
        ("*.corp.test", "a.corp.test a.b.corp.test:5000", "corp.test mycorp.test"),
        ("*.Corp.test:5000", "a.corp.test:5000", "a.corp.test a.corp.test:500"),
        ("corp.test:443", "corp.test corp.test:443", "corp.test:5000"),
        ("192.0.2.1", "192.0.2.1 192.0.2.1:5000", "192.0.2.10"),
        ("192.0.2.1:5000", "192.0.2.1:5000", "192.0.2.1 192.0.2.2:5000"),
        ("192.0.2.1/25", "192.0.2.7:5000", "192.0.2.200 corp.test [2001:db8::1]"),
        ("2001:DB8:0::1", "[2001:db8::1]:5000", "[2001:db8::2]"),
        ("[2001:db8:0::1]:5000", "[2001:db8::1]:5000", "[2001:db8::1]"),
        ("2001:db8::/64", "[2001:db8::1]", "[2001:db8:1::1] 192.0.2.1"),
        (" a.test, b.test c.test,,\r", "a.test b.test c.test", "d.test"),
        ("a.test,*", "b.test 192.0.2.1", ""),
        ("<local>,192.*,:443,.,a.test:x,http://a.test", "localhost 127.0.0.2 [::1]", "a.test 192.0.2.1"),
    ],
)
def test_no_proxy_has_dockers_forms(
    monkeypatch: pytest.MonkeyPatch, entries: str, bypassing: str, proxied: str
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "proxy.test:3128")
    monkeypatch.setenv("NO_PROXY", entries)
    servers = [*bypassing.split(), *proxied.split()]
    assert [each for each in servers if proxy_for(f"https://{each}/v2/")] == proxied.split()


@pytest.mark.parametrize(
    ("variables", "chosen"),
    [
        ({"HTTP_PROXY": "a"}, "None"),
        ({"HTTPS_PROXY": "a", "https_proxy": "b", "all_proxy": "c"}, "the proxy b (https_proxy)"),
        ({"HTTPS_PROXY": "a", "https_proxy": ""}, "None"),
        ({"ALL_PROXY": "HTTP://[2001:db8::1]:8/\r"}, "the proxy [2001:db8::1]:8 (ALL_PROXY)"),
        ({"HTTPS_PROXY": "a", "no_proxy": "", "NO_PROXY": "*"}, "None"),
        ({"HTTPS_PROXY": "a", "no_proxy": "b", "NO_PROXY": "*"}, "the proxy a (HTTPS_PROXY)"),
    ],
)
def test_variables_have_a_precedence(
    monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], chosen: str
) -> None:
    for variable in variables.items():
        monkeypatch.setenv(*variable)
    assert str(proxy_for("https://registry.test/v2/")) == chosen


def test_exempt_registry_is_reached_directly(
    direct: Registry, proxy: MockProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTP_PROXY", proxy.address)
    monkeypatch.setenv("NO_PROXY", "*.test")
    assert Repository(IMAGE, {}, ONCE).digest() == direct.digest
    assert not proxy.logins


@pytest.mark.parametrize(("written", "meant"), [("a%23b%40", "a#b@"), ("12#/?@:% [", ""), ("pä€", "")])
def test_password_of_the_proxy_may_have_any_character(
    start: Callable[..., Registry],
    tls: ssl.SSLContext,
    proxy: MockProxy,
    monkeypatch: pytest.MonkeyPatch,
    written: str,
    meant: str,
) -> None:
    proxy.target = start(tls)
    monkeypatch.setenv("HTTPS_PROXY", f"http://me:{written}@{proxy.address}")
    assert Repository(IMAGE, {}, ONCE).digest() == proxy.target.digest
    assert proxy.logins == [f"Basic {b64encode(f'me:{meant or written}'.encode()).decode()}"]
    assert proxy.target.headers("Proxy-Authorization") == [None]


@pytest.mark.parametrize(
    "value", ["http://me:horse", "http://me:horse%40a:1", "http://me:horse@", "ftp://a", "a:65536", '"a:1"']
)
def test_malformed_proxy_is_named_but_not_quoted(monkeypatch: pytest.MonkeyPatch, value: str) -> None:
    monkeypatch.setenv("https_proxy", value)
    assert failure() == "https_proxy is malformed: write it as http://[USER:PASSWORD@]HOST:PORT"


@pytest.mark.parametrize(
    ("prefix", "status", "expected"),
    [
        ("http://me:horse@", 407, "{} refused its user and password"),
        ("", 407, "{} needs a login: write HTTPS_PROXY as http://USER:PASSWORD@127.0.0.1:"),
        ("me:horse@", 403, "{} did not connect to registry.test (HTTP status 403)"),
        ("https://me:horse@", 200, "TLS with {} failed"),
        ("socks5://me:horse@", 200, "{} uses SOCKS"),
    ],
)
def test_fault_of_the_proxy_is_named(
    proxy: MockProxy, monkeypatch: pytest.MonkeyPatch, prefix: str, status: int, expected: str
) -> None:
    proxy.status = status
    monkeypatch.setenv("HTTPS_PROXY", prefix + proxy.address)
    assert failure().startswith(expected.format(f"the proxy {proxy.address} (HTTPS_PROXY)"))


def test_untrusted_proxy_is_told_from_an_untrusted_registry(
    start: Callable[..., Registry], tls: ssl.SSLContext, proxy: MockProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy.target = start(tls)
    monkeypatch.setenv(settings.CERTIFICATES, "/nonexistent")
    assert failure().startswith("the certificate of registry.test through the proxy 127.0.0.1:")
    monkeypatch.setenv("HTTPS_PROXY", f"https://{proxy.target.address}")
    assert failure().startswith(f"the certificate of the proxy {proxy.target.address} (HTTPS_PROXY) is not")


def test_registry_that_hangs_up_is_not_taken_for_a_dead_proxy(
    start: Callable[..., Registry], tls: ssl.SSLContext, proxy: MockProxy
) -> None:
    proxy.target = start(tls)
    proxy.target.fault = lambda request: request.connection.shutdown(socket.SHUT_RDWR)
    assert failure().startswith(f"cannot reach registry.test through the proxy {proxy.address}")


def test_answer_without_tls_may_be_the_proxys(proxy: MockProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(settings.INSECURE, "registry.test")
    monkeypatch.setenv("HTTP_PROXY", f"http://me:horse@{proxy.address}")
    named = f"the proxy {proxy.address} (HTTP_PROXY)"
    proxy.status, proxy.body = 503, b"no route for me:horse"
    assert failure() == f'registry.test or {named} answered with HTTP status 503 ("no route for me:***")'
    proxy.status = 407
    assert failure().startswith(f"{named} refused its user and password")


def test_fallback_to_http_does_not_hide_a_dead_proxy(direct: Registry, dead: str) -> None:
    assert Repository(IMAGE, {}, ONCE).digest() == direct.digest
    direct.fault = lambda request: request.connection.shutdown(socket.SHUT_RDWR)
    assert re.match(
        rf"cannot reach the proxy {dead} \(HTTPS_PROXY\): Connection refused: .*; without", failure()
    )


async def test_create_names_a_dead_proxy(dead: str) -> None:
    expected = f"cannot be pulled: cannot reach the proxy {dead} (HTTPS_PROXY): Connection refused"
    assert f"{expected}: correct that variable or NO_PROXY for the daemon" in await refusal_of_create(IMAGE)


async def test_lookup_that_times_out_names_the_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "_RESOLVE_TIMEOUT_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("HTTPS_PROXY", f"me:horse@127.0.0.1:{silent.getsockname()[1]}")
        with pytest.raises(jobs.RegistryDown, match=r"^registry.test through the proxy 127.* did not answer"):
            await jobs.resolve(IMAGE, types.RegistryAuth())


async def test_expired_credentials_come_with_their_cure(registry: Registry, tmp_path: Path) -> None:
    registry.override("", Reply(403, body=b"Your authorization token has expired. " * 9))
    image, store = f"{registry.address}/{'a' * 150}", ImageStore(tmp_path / "store", tmp_path / "unpacked")
    with pytest.raises(FailedPrecondition, match="wrong or have expired") as raised:
        await store.prepare(image, "task", LOGIN.SerializeToString())
    assert raised.value.message.endswith(RENEW)
    with_login, anonymous = await asyncio.gather(refusal_of_create(image, LOGIN), refusal_of_create(image))
    assert with_login.endswith(REPEAT)
    assert "a service gets from --with-registry-auth" in anonymous
    assert "docker login" not in anonymous


async def test_expired_identity_token_is_named_even_if_a_mirror_is_down(
    start: Callable[..., Registry], monkeypatch: pytest.MonkeyPatch
) -> None:
    down, denying = start(), start()
    down.override("", Reply(503))
    denying.require_token("any")
    denying.override("/token", Reply(400, body=b'{"error": "invalid_grant"}'))
    monkeypatch.setenv(settings.MIRROR, f"{down.address},{denying.address}")
    with pytest.raises(jobs.RegistryDown, match="wrong or have expired") as raised:
        await jobs.resolve("app", types.RegistryAuth(identity_token="old"))
    assert raised.value.message.endswith(REPEAT)
