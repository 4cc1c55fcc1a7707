"""Pulls from Debian's docker-registry."""

import asyncio
import io
import json
import subprocess
from base64 import b64encode, urlsafe_b64encode
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread

import pytest
from tests.support.power import Power
from tests.support.registries import Storage, digest_of, password_auth, serving
from tests.unit.image_layouts import file, packed
from tests.unit.worker.orchestrator.images.test_image_store import tmp_path

from swarmnet.api.v1.types_pb2 import RegistryAuth
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.registry import settings
from swarmnet.host.registry.client import _PULL, Repository
from swarmnet.worker.orchestrator.images import pulling
from swarmnet.worker.orchestrator.images.images import ImageStore

__all__ = ["tmp_path"]
pytestmark = pytest.mark.extended

LAYER = packed([file("version", b"1")])
LOGIN = {"username": "me", "password": "correct horse"}


@pytest.fixture
def app(tmp_path: Path) -> Storage:
    storage = Storage(tmp_path, "library/app")
    storage.tag("1", storage.image(LAYER))
    return storage


@pytest.fixture
def store(tmp_path: Path) -> ImageStore:
    return ImageStore(tmp_path / "store", tmp_path / "unpacked")


@pytest.fixture
def mirror(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with serving(tmp_path) as address:
        monkeypatch.setenv(settings.MIRROR, address)
        yield


@pytest.fixture(scope="module")
def tls(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Create a self-signed certificate, and return the registry's settings for it."""
    folder = tmp_path_factory.mktemp("tls")
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -keyout key -out certificate -addext"
    subprocess.run([*command.split(), "subjectAltName=IP:127.0.0.1"], cwd=folder, check=True)
    return {name: str(folder / name) for name in ("certificate", "key")}


def trust(address: str, tls: dict[str, str], folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(settings.CERTIFICATES, str(folder))
    (folder / address).mkdir()
    (folder / address / "ca.crt").symlink_to(tls["certificate"])


@pytest.mark.usefixtures("mirror")
async def test_tasks_share_one_pull_of_this_hosts_variant(
    app: Storage, store: ImageStore, tmp_path: Path
) -> None:
    foreign = app.image(packed([file("version", b"foreign")]), architecture="s390x")
    digest = app.tag("2", app.index(foreign, app.image(LAYER)))
    app.tag("2", foreign)  # the digest counts, not the tag
    progress: list[str] = []
    name = f"app:2@{digest}"
    images = await asyncio.gather(*(store.prepare(name, task, b"", progress.append) for task in "ab"))
    assert [(each.root / "version").read_text() for each in images] == ["1", "1"]
    assert progress[:2] == ["pulling image: 0.0/0.0 MB"] * 2
    assert (tmp_path / "log").read_text().count(f'"GET /v2/library/app/manifests/{digest}') == 1
    assert [each.name for each in store.stored()] == [name]
    assert store.names() == ("host",), "a pulled image does not count as loaded"
    assert not list(store.folder.glob(".blobs/*"))

    app.path(digest_of(LAYER)).unlink()  # a layer that the node has is not downloaded again
    assert (await store.prepare("app:1", "c")).root == images[0].root


@pytest.mark.usefixtures("mirror")
async def test_configuration_decides_the_platform_only_if_no_index_does(
    app: Storage, store: ImageStore
) -> None:
    cross_built = app.image(LAYER, architecture="s390x")
    unstated = {name: value for name, value in cross_built.items() if name != "platform"}
    app.tag("listed", app.index(cross_built | {"platform": app.image()["platform"]}))
    assert ((await store.prepare("app:listed", "task")).root / "version").read_text() == "1"
    for tag, target in (("alone", cross_built), ("unstated", app.index(unstated))):
        app.tag(tag, target)
        with pytest.raises(FailedPrecondition, match="the image is for linux/s390x"):
            await store.prepare(f"app:{tag}", "task")


@pytest.mark.usefixtures("mirror")
async def test_longest_name_is_pulled_listed_and_pruned(store: ImageStore, tmp_path: Path) -> None:
    repository, tag = "long/" * 50 + "names", "t" * 128
    storage = Storage(tmp_path, repository)
    name = f"{repository}:{tag}@{storage.tag(tag, storage.image(LAYER))}"
    assert ((await store.prepare(name, "task")).root / "version").read_text() == "1"
    restarted = ImageStore(store.folder, tmp_path / "unpacked")
    assert [each.name for each in restarted.stored()] == [name]
    restarted.keep([name])
    assert (await restarted.prune())[0] == []
    restarted.keep([])
    assert (await restarted.prune())[0] == [name]


@pytest.mark.usefixtures("mirror")
async def test_corrupt_layer_leaves_nothing_in_the_store(app: Storage, store: ImageStore) -> None:
    app.path(digest_of(LAYER)).write_bytes(packed([file("version", b"2")]))
    with pytest.raises(FailedPrecondition, match=r"cannot pull image app:1: .* does not match its digest"):
        await store.prepare("app:1", "task")
    assert not store.stored()
    assert not any(each.stat().st_size for each in store.folder.rglob(f"{digest_of(LAYER)[7:]}*"))


@pytest.mark.usefixtures("mirror")
def test_wrong_manifests_and_sizes_are_refused(app: Storage) -> None:
    repository, digest = Repository("app:1", {}, _PULL), app.image(LAYER)["digest"]
    app.path(digest).write_bytes(app.path(app.image()["digest"]).read_bytes())
    with pytest.raises(ValueError, match="does not match its digest"):
        repository.manifest(digest)
    with pytest.raises(ValueError, match="library/app:9 was not found"):
        repository.manifest("9")
    with pytest.raises(ValueError, match="sent more than 10 bytes"):
        repository.download(digest_of(LAYER), 10, io.BytesIO())


@pytest.mark.usefixtures("app")
async def test_private_registry_needs_its_ca_and_a_password(
    store: ImageStore, tls: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving(tmp_path, tls=tls, auth=password_auth(tmp_path)) as address:
        image, login = f"{address}/library/app:1", RegistryAuth(**LOGIN).SerializeToString()
        with pytest.raises(FailedPrecondition, match=f"not trusted .* /etc/docker/certs.d/{address}/ca.crt"):
            await store.prepare(image, "task", login)
        trust(address, tls, tmp_path, monkeypatch)
        with pytest.raises(ValueError, match="a service gets from --with-registry-auth"):
            await asyncio.to_thread(Repository(image, {}, _PULL).manifest, "1")
        with pytest.raises(ValueError, match="the credentials are wrong"):
            await asyncio.to_thread(Repository(image, {**LOGIN, "password": "wrong"}, _PULL).manifest, "1")
        assert ((await store.prepare(image, "task", login)).root / "version").read_text() == "1"


def _signed_token(tls: dict[str, str]) -> str:
    def encode(raw: bytes) -> bytes:
        return urlsafe_b64encode(raw).rstrip(b"=")

    header = {
        "typ": "JWT",
        "alg": "RS256",
        "x5c": ["".join(Path(tls["certificate"]).read_text().splitlines()[1:-1])],
    }
    access = [{"type": "repository", "name": "library/app", "actions": ["pull"]}]
    claims = {"iss": "test", "aud": "test", "exp": 2**32, "access": access}
    signed = b".".join(encode(json.dumps(each).encode()) for each in (header, claims))
    signature = subprocess.check_output(["openssl", "dgst", "-sha256", "-sign", tls["key"]], input=signed)
    return (signed + b"." + encode(signature)).decode()


@pytest.fixture
def token_auth(tls: dict[str, str]) -> Iterator[tuple[object, list[str]]]:
    """Run a token server. Yield the registry's settings for it, and the credentials that it receives."""
    token, received = _signed_token(tls), []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            received.append(self.headers.get("Authorization", body))
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"access_token": token}).encode())

        def do_POST(self) -> None:
            self.do_GET()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        realm = f"http://127.0.0.1:{server.server_port}/token"
        issuer = {"realm": realm, "service": "test", "issuer": "test", "rootcertbundle": tls["certificate"]}
        yield {"token": issuer}, received
        server.shutdown()


@pytest.mark.usefixtures("app")
def test_token_is_requested_once_and_never_without_tls(
    token_auth: tuple[object, list[str]], tls: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    auth, received = token_auth
    with serving(tmp_path, tls=tls, auth=auth) as address:
        trust(address, tls, tmp_path, monkeypatch)
        for credentials in ({}, LOGIN, {"identity_token": "saved"}):
            repository = Repository(f"{address}/library/app", credentials, _PULL)
            repository.manifest("1")
            repository.download(digest_of(LAYER), len(LAYER), blob := io.BytesIO())
            assert blob.getvalue() == LAYER
        monkeypatch.setattr(settings, "allows_http", lambda _: False)  # as for a remote registry
        with pytest.raises(ValueError, match="without TLS"):
            Repository(f"{address}/library/app", LOGIN, _PULL).manifest("1")
    anonymous, password, refresh = received
    assert (anonymous, password) == ("", f"Basic {b64encode(b'me:correct horse').decode()}")
    assert "refresh_token=saved" in refresh


def test_settings_choose_the_server_and_allow_http(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(FailedPrecondition, match=r"docker\.io is not in SWARMNET_ALLOWED_REGISTRIES"):
        settings.sources_of("nginx")
    monkeypatch.setenv(settings.ALLOWED, "docker.io, a.test")
    monkeypatch.setenv(settings.INSECURE, "a.test:1")
    assert [settings.sources_of(each)[0][0] for each in ("nginx", "a.test:1/b")] == [
        "registry-1.docker.io",
        "a.test:1",
    ]
    servers = ("a.test:1", "a.test:2", "localhost:1", "127.0.0.1.test", "[::1]:1")
    assert list(filter(settings.allows_http, servers)) == ["a.test:1", "localhost:1", "[::1]:1"]


@pytest.mark.usefixtures("mirror", "app")
async def test_download_and_its_name_in_the_store_are_synced(store, tmp_path, monkeypatch):
    power = Power(tmp_path, monkeypatch)
    monkeypatch.setattr(pulling, "syncfs", power.sync_all)
    monkeypatch.setattr(pulling, "say", lambda _: None)
    await asyncio.to_thread(
        pulling.Download(Repository("app:1", {}, _PULL), tmp_path / "download/layout").run
    )
    assert power.unsynced("download") == []
    await store.prepare("app:1", "task")
    (image,) = store.folder.glob("[!.]*")
    assert f"store/{image.name}" in power.survivors()
