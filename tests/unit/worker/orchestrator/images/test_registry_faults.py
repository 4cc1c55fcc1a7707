"""Pulls and lookups against mock registries on loopback that fail, redirect and challenge."""

import asyncio
import io
import json
import random
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Barrier, Thread

import pytest
from tests.support.registries import Storage, digest_of
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1.types_pb2 import RegistryAuth
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.registry import jobs, settings
from swarmnet.host.registry.client import _PULL, Repository
from swarmnet.host.registry.failures import Temporary, retry_after
from swarmnet.host.system import disk
from swarmnet.worker.orchestrator.images import oci
from swarmnet.worker.orchestrator.images.images import ImageStore
from swarmnet.worker.orchestrator.images.pulling import Download
from swarmnet.worker.orchestrator.images.pulls import Backoff

BIG, SMALL = random.Random(0).randbytes(1 << 20), b"small"
LOGIN = {"username": "me", "password": "correct horse"}
Request = BaseHTTPRequestHandler


@dataclass
class Reply:
    status: int
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""


class Registry:
    """A registry with one image for all tags. `fault` may answer a request in its place."""

    def __init__(self, root: Path) -> None:
        self.storage = Storage(root, "app")
        self.digest = self.storage.image(BIG, SMALL, SMALL)["digest"]
        self.fault: Callable[[Request], Reply | None] = lambda _: None
        self.break_after: int | None = None
        self.requests: list[Request] = []
        handler = type("Handler", (Request,), dict.fromkeys(("do_GET", "do_HEAD", "do_POST"), _serve))
        handler.registry = self  # type: ignore[attr-defined]
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
        self.address = f"127.0.0.1:{self.server.server_port}"
        self.image = f"{self.address}/app:1"

    def content(self, request: Request) -> Reply:
        digest = name if ":" in (name := request.path.rpartition("/")[2]) else self.digest
        data = self.storage.path(digest).read_bytes()
        if start := int(request.headers.get("Range", "bytes=0-")[6:-1]):
            return Reply(206, {"Content-Range": f"bytes {start}-{len(data) - 1}/{len(data)}"}, data[start:])
        return Reply(200, {"Docker-Content-Digest": digest}, data)

    def require_token(self, token: str) -> None:
        def fault(request: Request) -> Reply | None:
            if request.path == "/token?service=a%2Cb&scope=repository%3Aapp%3Apull":
                return Reply(200, body=json.dumps({"token": token}).encode())
            challenge = f'Basic realm="x", bearer realm="http://{self.address}/token", service="a,b"'
            allowed = request.headers["Authorization"] == f"Bearer {token}"
            return None if allowed else Reply(401, {"WWW-Authenticate": challenge})

        self.fault = fault

    def override(self, part: str, reply: Reply) -> None:
        before = self.fault
        self.fault = lambda request: reply if part in request.path else before(request)

    def headers(self, name: str, part: str = "") -> list[str | None]:
        return [each.headers[name] for each in self.requests if part in each.path]

    def pull(self, layout: Path) -> None:
        assert Download(Repository(self.image, {}, _PULL), layout).run() == self.digest
        assert oci.blob_path(layout, digest_of(BIG)).read_bytes() == BIG


def _serve(request: Request) -> None:
    registry: Registry = request.registry  # type: ignore[attr-defined]
    registry.requests.append(request)
    request.rfile.read(int(request.headers.get("Content-Length", 0)))
    reply = registry.fault(request) or registry.content(request)
    request.send_response(reply.status)
    for header in {"Content-Length": str(len(reply.body)), **reply.headers}.items():
        request.send_header(*header)
    request.end_headers()
    if request.command != "HEAD":
        request.wfile.write(reply.body[: registry.break_after])


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[..., Registry]]:
    def started(tls: ssl.SSLContext | None = None) -> Registry:
        made = Registry(tmp_path)
        if tls:
            made.server.socket = tls.wrap_socket(made.server.socket, server_side=True)
        Thread(target=stack.enter_context(made.server).serve_forever, args=(0.01,), daemon=True).start()
        stack.callback(made.server.shutdown)
        return made

    with ExitStack() as stack:
        yield started


@pytest.fixture
def registry(start: Callable[..., Registry]) -> Registry:
    return start()


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Record pauses, and advance the clock instead of sleeping."""
    slept: list[float] = []
    clock = time.monotonic
    monkeypatch.setattr(time, "sleep", slept.append)
    monkeypatch.setattr(time, "monotonic", lambda: clock() + sum(slept))
    return slept


def test_download_resumes_as_long_as_it_advances(registry: Registry, tmp_path: Path) -> None:
    registry.break_after = 1 << 17
    registry.pull(tmp_path / ".a")
    assert registry.headers("Range", digest_of(BIG)) == [None, *(f"bytes={n << 17}-" for n in range(1, 8))]


@pytest.mark.usefixtures("pauses")
@pytest.mark.parametrize("reply", [None, Reply(200, body=BIG), Reply(416), Reply(206, body=b"elsewhere")])
def test_download_starts_over_if_it_cannot_resume(registry: Registry, reply: Reply | None) -> None:
    registry.fault = lambda request: reply if request.headers["Range"] else None
    Repository(registry.image, {}, _PULL).download(digest_of(BIG), len(BIG), file := io.BytesIO(b"damaged"))
    assert file.getvalue() == BIG


def test_failed_pull_backs_off_and_keeps_its_data(
    registry: Registry, tmp_path: Path, pauses: list[float]
) -> None:
    registry.break_after = 1 << 19
    registry.fault = lambda request: Reply(503) if request.headers["Range"] else None
    with pytest.raises(Temporary, match="status 503"):
        registry.pull(tmp_path / ".a")
    assert pauses == pytest.approx([0, 0.5, 1, 2, 4], rel=0.25)
    registry.fault, registry.requests = lambda _: None, []
    registry.pull(tmp_path / ".b")
    assert [each.headers["Range"] or each.command for each in registry.requests] == ["HEAD", "bytes=524288-"]


async def test_layers_arrive_in_parallel_and_once_for_all_pulls(registry: Registry, tmp_path: Path) -> None:
    both, layers = Barrier(2, timeout=TIMEOUT_S), (digest_of(BIG), digest_of(SMALL))

    def meet(request: Request) -> None:
        if request.command == "HEAD":  # start the pulls together
            both.wait()
        if request.path.endswith(layers):
            both.wait()

    registry.fault = meet
    await asyncio.gather(*(asyncio.to_thread(registry.pull, tmp_path / each) for each in (".a", ".b")))
    assert sum(each.path.endswith(layers) for each in registry.requests) == 2


def test_short_retry_after_is_awaited(registry: Registry, pauses: list[float]) -> None:
    registry.fault = lambda _: None if pauses else Reply(429, {"Retry-After": "20"})
    assert Repository(registry.image, {}, _PULL).digest() == registry.digest
    assert pauses == [pytest.approx(20.5, abs=0.2)]
    values = ("Tue, 01 Jan 2030 00:01:00 GMT", "soon", "-1", "nan", "1e99")
    now = {"Date": "Tue, 01 Jan 2030 00:00:00 GMT"}
    assert [retry_after({"Retry-After": each, **now}) for each in values] == [60, 0, 0, 0, 3600]


async def test_long_retry_after_outlasts_the_task(registry: Registry, tmp_path: Path) -> None:
    registry.override("", Reply(429, {"Retry-After": "900"}))
    store = ImageStore(tmp_path / "store", tmp_path / "unpacked")
    with pytest.raises(FailedPrecondition, match="rate limit"):
        await store.prepare(registry.image, "a")
    with pytest.raises(FailedPrecondition, match=r"rate limit .* try again in \d{3} s"):
        await store.prepare(f"{registry.address}/other", "b")
    assert len(registry.requests) == 1


def test_an_hour_of_restarts_makes_few_pulls() -> None:
    backoff, pulls, now = Backoff(), 0, 0.0
    while (now := now + 5) < 3600:
        with suppress(FailedPrecondition):
            now += backoff.wait_s("app", b"", now)
            backoff.record("app", b"", now, FailedPrecondition("denied"))
            pulls += 1
    assert 18 <= pulls <= 23
    full = FailedPrecondition("any words")
    full.__cause__ = disk.NoSpace()
    backoff.record("big", b"", now, full)
    assert backoff.wait_s("big", b"", now) == backoff.wait_s("app", b"new login", now) == 0


async def test_lookup_uses_head_and_finds_platforms(registry: Registry) -> None:
    platforms = await asyncio.to_thread(Repository(registry.image, {}, _PULL).platforms, registry.digest)
    assert platforms == [oci.this_platform()]
    arm = registry.storage.image(architecture="arm64")
    attestation = arm | {"platform": {"os": "unknown", "architecture": "unknown"}}
    registry.digest = digest = registry.storage.index(arm, attestation)["digest"]
    assert await jobs.resolve(registry.image, RegistryAuth()) == jobs.Resolved(digest, ("linux/arm64",))
    registry.requests.clear()
    assert await jobs.resolve(registry.image, RegistryAuth(), [digest]) == jobs.Resolved(digest)
    assert [each.command for each in registry.requests] == ["HEAD"]
    registry.override(digest, Reply(429))
    assert await jobs.resolve(registry.image, RegistryAuth()) == jobs.Resolved(digest)


@pytest.mark.parametrize("credentials", [LOGIN, {"identity_token": "saved"}])
def test_redirect_is_followed_anonymously(
    start: Callable[..., Registry], credentials: dict[str, str]
) -> None:
    first, second = start(), start()
    first.require_token("first")
    first.override("/token", Reply(200, body=b'{"access_token": "first"}'))
    second.require_token("second")
    challenge = first.fault
    first.fault = lambda each: challenge(each) or Reply(307, {"Location": f"//{second.address}{each.path}"})
    assert Repository(first.image, credentials, _PULL).digest() == first.digest
    assert second.headers("Authorization") == [None, None, "Bearer second"]

    second.requests.clear()
    second.override("", Reply(401, {"WWW-Authenticate": 'Basic realm="x"'}))
    with pytest.raises(ValueError, match="gets no credentials"):
        Repository(first.image, credentials, _PULL).digest()
    first.override("/token", Reply(307, {"Location": f"//{second.address}/token"}))
    with pytest.raises(ValueError, match="the token server"):
        Repository(first.image, credentials, _PULL).digest()
    assert set(second.headers("Authorization") + second.headers("Content-Length")) == {None}


@pytest.mark.usefixtures("pauses")
def test_token_is_renewed_and_its_server_is_blamed(registry: Registry) -> None:
    repository = Repository(registry.image, {}, _PULL)
    for token in ("old", "new"):
        registry.require_token(token)
        assert repository.digest() == registry.digest
    registry.override("/token", Reply(503, body=b"maintenance"))
    with pytest.raises(Temporary, match=r'the token server .* 503 \("maintenance"\)'):
        Repository(registry.image, {}, _PULL).digest()


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (b'{"errors": [{"code": "DENIED", "message": "not\\nsigned\\u001b"}]}', "not signed"),
        (b"<Error><Message>expired</Message><Signature>s</Signature></Error>", "expired"),
        (b"correct horse at /a?signature=s", "*** at /a"),
        (b"x" * 999, "x" * 250),
    ],
    ids=["json", "xml", "secrets", "long"],
)
def test_error_quotes_the_reason(registry: Registry, body: bytes, reason: str) -> None:
    registry.override("", Reply(412, body=body))
    with pytest.raises(ValueError, match="412") as raised:
        Repository(registry.image, LOGIN, _PULL).digest()
    assert str(raised.value).endswith(f'("{reason}")')


def test_mirrors_have_paths_and_fall_back(
    start: Callable[..., Registry], monkeypatch: pytest.MonkeyPatch
) -> None:
    down, up = start(), start()
    down.override("", Reply(503))
    monkeypatch.setenv(settings.MIRROR, f"{down.address}, http://{up.address}/hub/")
    repository = Repository("app:1", {}, _PULL)
    assert repository.manifest("1")[0] == repository.digest() == up.digest
    assert (len(down.requests), up.requests[0].path) == (1, "/v2/hub/library/app/manifests/1")


def test_plain_ca_is_accepted_and_client_certificate_is_not_redirected(
    start: Callable[..., Registry], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj"
    signed = "-CA ca.crt -CAkey ca.key -addext subjectAltName=IP:127.0.0.1"
    for rest in ("/CN=ca -keyout ca.key -out ca.crt", f"/CN=a -keyout a.key -out a.cert {signed}"):
        subprocess.run(f"{new} {rest}".split(), cwd=tmp_path, check=True)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=tmp_path / "ca.crt")
    tls.load_cert_chain(tmp_path / "a.cert", tmp_path / "a.key")
    tls.verify_mode, tls.verify_flags = ssl.CERT_OPTIONAL, ssl.VERIFY_DEFAULT

    def as_python_3_13() -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    first, second = start(tls), start(tls)
    redirect = Reply(307, {"Location": f"//{second.address}/1"})
    first.fault = lambda each: redirect if each.connection.getpeercert() else Reply(403)
    second.fault = lambda each: Reply(400) if each.connection.getpeercert() else None
    monkeypatch.setattr(ssl, "create_default_context", as_python_3_13)
    monkeypatch.setenv(settings.CERTIFICATES, str(tmp_path))
    (tmp_path / first.address).symlink_to(tmp_path)
    assert Repository(first.image, {}, _PULL).digest() == first.digest
