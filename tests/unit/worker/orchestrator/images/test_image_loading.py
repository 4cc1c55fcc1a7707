"""Tests of the worker's side of `swarmnet image load`."""

import asyncio
import gzip
import hashlib
import io
import json
import secrets
import tarfile
from collections.abc import AsyncIterator, Callable, Iterator
from compression import zstd
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from tests.support.power import Power
from tests.unit.image_layouts import Layer, Layout, file, folder, link, packed

from swarmnet.api.v1.images_pb2 import ImageLoad, ImagePortion, ImagesQuestion
from swarmnet.core.errors import InUse, NotFound
from swarmnet.core.orchestrator.image_names import HOST
from swarmnet.worker.orchestrator.images import importing
from swarmnet.worker.orchestrator.images.image_service import ImageService
from swarmnet.worker.orchestrator.images.images import ImageStore
from swarmnet.worker.orchestrator.images.oci import this_architecture

pytestmark = pytest.mark.root
FILES = [folder("bin"), file("bin/run", b"#!/bin/sh", 0o755)]


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    """Use a tmpfs, because a load ends with syncfs, which is slow on a disk that others write to."""
    with TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)


@pytest.fixture
async def store(tmp_path: Path) -> ImageStore:
    return ImageStore(tmp_path / "store", tmp_path / "unpacked")


@pytest.fixture
async def service(store: ImageStore) -> AsyncIterator[ImageService]:
    async def changed() -> None:
        return

    made = ImageService(store, changed)
    yield made
    await made.close()


async def load(
    service: ImageService, archive: bytes, *, step: int = 1 << 20, name: str = "", origin: str = ""
) -> ImageLoad:
    """Upload an archive in chunks, as the CLI does."""
    load_id, load = secrets.token_hex(8), ImageLoad()
    while not load.done and not load.error:
        data = archive[load.received : load.received + step]
        portion = ImagePortion(load_id=load_id, offset=load.received, data=data, last=not data)
        portion.name, portion.origin = name, origin
        load = (await service.manage(ImagesQuestion(portion=portion))).load
    return load


def docker_archive(*tags: str, layer: Layer = FILES, architecture: str = "") -> bytes:
    """Return an archive in docker's format before version 25, with one layer repeated through a link."""
    config = json.dumps(
        {"architecture": architecture or this_architecture(), "config": {"Cmd": ["/bin/run"]}}
    )
    manifest = [
        {"Config": "c.json", "RepoTags": list(tags) or None, "Layers": ["a/layer.tar", "b/layer.tar"]}
    ]
    return packed(
        [
            folder("a"),
            file("a/layer.tar", packed(layer)),
            link("b/layer.tar", "../a/layer.tar"),
            file("c.json", config.encode()),
            file("manifest.json", json.dumps(manifest).encode()),
        ]
    )


def oci_archive(tmp_path: Path, **annotations: str) -> bytes:
    """Return a tar of the layout that skopeo writes to `oci:nginx`."""
    layout = Layout(tmp_path / "nginx")
    layout.finish(layout.layer(FILES), config={"Cmd": ["/bin/run"]})
    index = json.loads((layout.path / "index.json").read_bytes())
    index["manifests"][0]["annotations"] = annotations
    (layout.path / "index.json").write_text(json.dumps(index))
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        archive.add(layout.path, "nginx")
    return buffer.getvalue()


@pytest.mark.parametrize("compress", [bytes, gzip.compress, zstd.compress])
async def test_docker_archive_is_loaded_under_its_tags(
    service: ImageService, store: ImageStore, compress: Callable[[bytes], bytes]
) -> None:
    archive = compress(docker_archive("nginx:latest", "registry.example:5000/web/nginx:1"))
    loaded = await load(service, archive, step=700)
    assert (loaded.error, list(loaded.names)) == ("", ["nginx:latest", "registry.example:5000/web/nginx:1"])
    assert store.names() == (HOST, "nginx", "nginx:latest", "registry.example:5000/web/nginx:1")
    for name in store.names()[1:]:
        image = await store.prepare(name, "task")
        assert (image.command, (image.root / "bin/run").read_bytes()) == (("/bin/run",), b"#!/bin/sh")


@pytest.mark.parametrize(
    ("annotations", "origin", "name", "found"),
    [
        ({}, "nginx", "", "nginx"),
        ({"org.opencontainers.image.ref.name": "1.27"}, "nginx", "", "nginx:1.27"),
        ({"org.opencontainers.image.ref.name": "web:2"}, "nginx", "", "web:2"),
        ({"io.containerd.image.name": "docker.io/library/nginx:latest"}, "", "", "nginx:latest"),
        ({}, "nginx", "mine", "mine"),
    ],
)
async def test_oci_archive_is_named_by_option_annotation_or_origin(
    service: ImageService,
    store: ImageStore,
    tmp_path: Path,
    annotations: dict[str, str],
    origin: str,
    name: str,
    found: str,
) -> None:
    loaded = await load(service, oci_archive(tmp_path, **annotations), name=name, origin=origin)
    assert (loaded.error, list(loaded.names)) == ("", [found])
    assert ((await store.prepare(found, "task")).root / "bin/run").exists()


async def test_truncated_zstd_archive_is_refused(service: ImageService) -> None:
    loaded = await load(service, zstd.compress(docker_archive("a"))[:-300])
    assert "zstd data is corrupt or truncated" in loaded.error


@pytest.mark.parametrize(
    ("archive", "error"),
    [
        (b"", "not an image archive"),
        (b"no tar at all" * 100, "not an image archive"),
        (gzip.compress(docker_archive("a"), mtime=0)[:-300], "not an image archive, or truncated"),
        (docker_archive("a")[:-12000], "not an image archive, or truncated"),
        (packed(FILES), "neither a manifest.json nor an index.json"),
        (docker_archive(), "set one with --name"),
        (docker_archive("host"), "invalid image name 'host': set another name with --name"),
        (docker_archive("../../up"), "invalid image name"),
        (docker_archive("a", architecture="pdp11"), "the image is for linux/pdp11, but this host is linux/"),
        (packed([file("manifest.json", b"[{}]")]), "manifest.json is corrupt: [0].Config must be a string"),
        (packed([file("manifest.json", b"{")]), "Expecting property name"),
        (packed([file("manifest.json", b"[]")]), "the archive has no image"),
    ],
)
async def test_invalid_archive_is_refused_and_leaves_no_files(
    service: ImageService, store: ImageStore, archive: bytes, error: str
) -> None:
    loaded = await load(service, archive)
    assert error in loaded.error
    assert store.names() == (HOST,)
    assert list(store.folder.iterdir()) == []


def digest_of(raw: bytes) -> str:
    return f"sha256:{hashlib.sha256(raw).hexdigest()}"


def archive_of(form: str, layers: list[bytes], diff_ids: list[str]) -> bytes:
    """Return an archive of the image `web` with a manifest.json, an index.json or both."""
    entries: Layer = []

    def blob(raw: bytes) -> dict[str, str]:
        entries.append(file(f"blobs/{digest_of(raw).replace(':', '/')}", raw))
        return {"digest": digest_of(raw), "mediaType": "application/vnd.oci.image.layer.v1.tar"}

    config = blob(json.dumps({"rootfs": {"type": "layers", "diff_ids": diff_ids}}).encode())
    manifest = {"config": config, "layers": [blob(each) for each in layers]}
    config_name, *layer_names = (info.name for info, _ in entries)
    if "docker" in form:
        listed = [{"Config": config_name, "RepoTags": ["web"], "Layers": layer_names}]
        entries.append(file("manifest.json", json.dumps(listed).encode()))
    if "oci" in form:
        index = {"manifests": [blob(json.dumps(manifest).encode())]}
        entries.append(file("index.json", json.dumps(index).encode()))
    return packed(entries)


@pytest.mark.parametrize("compress", [bytes, gzip.compress, zstd.compress])
@pytest.mark.parametrize("form", ["docker", "oci", "docker and oci"])
async def test_layer_that_differs_from_its_diff_id_changes_nothing(
    service: ImageService, store: ImageStore, form: str, compress: Callable[[bytes], bytes]
) -> None:
    layers = [b"", packed([file("settings", b"port = 8080")])]
    diff_ids = [digest_of(each) for each in layers]
    intact = archive_of(form, [compress(each) for each in layers], diff_ids)
    assert (await load(service, intact, origin="web")).error == ""
    before = sorted(store.folder.glob("web/**/*"))
    damaged = archive_of(form, [compress(each.replace(b"8080", b"8081")) for each in layers], diff_ids)
    assert "layer 2 does not match its diff_id" in (await load(service, damaged, origin="web")).error
    assert [each.name for each in store.stored()] == ["web"]
    assert sorted(store.folder.glob("web/**/*")) == before
    assert ((await store.prepare("web", "task")).root / "settings").read_bytes() == b"port = 8080"


@pytest.mark.parametrize(
    ("layers", "error"),
    [
        ([], "has 0 layers, but 1 diff_ids"),
        ([packed(FILES), packed([file("more")])], "has 2 layers, but 1 diff_ids"),
        ([gzip.compress(packed(FILES))[:-9]], "layer 1 cannot be decompressed"),
    ],
    ids=["missing", "extra", "truncated"],
)
async def test_incomplete_image_is_refused(service: ImageService, layers: list[bytes], error: str) -> None:
    assert error in (await load(service, archive_of("docker", layers, [digest_of(packed(FILES))]))).error


async def test_repeated_chunk_is_written_once(service: ImageService, store: ImageStore) -> None:
    archive = docker_archive("web")
    first = ImagesQuestion(portion=ImagePortion(load_id="x", data=archive[:5000]))
    for _ in range(2):
        assert (await service.manage(first)).load.received == 5000
    overlapping = ImagePortion(load_id="x", offset=3000, data=archive[3000:])
    assert (await service.manage(ImagesQuestion(portion=overlapping))).load.received == len(archive)
    last = ImagePortion(load_id="x", offset=len(archive), last=True)
    for _ in range(2):
        while not (progress := (await service.manage(ImagesQuestion(portion=last))).load).done:
            assert not progress.error  # on a slow node, the reply comes before the import ends
    assert store.names() == (HOST, "web")


async def test_unknown_upload_must_start_again(service: ImageService) -> None:
    portion = ImagePortion(load_id="y", offset=10, data=b"x")
    assert "was interrupted" in (await service.manage(ImagesQuestion(portion=portion))).load.error


async def test_concurrent_uploads_are_limited(service: ImageService) -> None:
    for number in range(4):
        portion = ImagePortion(load_id=str(number), data=b"x")
        assert not (await service.manage(ImagesQuestion(portion=portion))).load.error
    portion = ImagePortion(load_id="one more", data=b"x")
    assert (
        "other images are being loaded" in (await service.manage(ImagesQuestion(portion=portion))).load.error
    )


async def test_closing_the_service_removes_partial_uploads(service: ImageService, store: ImageStore) -> None:
    await service.manage(ImagesQuestion(portion=ImagePortion(load_id="z", data=docker_archive("a")[:4000])))
    assert len(list(store.folder.iterdir())) == 1
    await service.close()
    assert list(store.folder.iterdir()) == []


async def test_removal_tolerates_an_upload_ending_concurrently(
    service: ImageService, store: ImageStore
) -> None:
    """A dangling link simulates an upload directory that disappears between listing and stat."""
    await load(service, docker_archive("web"))
    (store.folder / ".loading-1").symlink_to("nowhere")
    assert not (await service.manage(ImagesQuestion(remove="web"))).images


async def test_listing_skips_an_image_removed_concurrently(
    service: ImageService, store: ImageStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    await load(service, docker_archive("web"))
    there = store._folders() | {"gone": store.folder / "gone"}
    monkeypatch.setattr(store, "_folders", lambda: there)
    assert [each.name for each in store.stored()] == ["web"]


async def test_image_is_listed_and_removable_only_when_unused(
    service: ImageService, store: ImageStore, tmp_path: Path
) -> None:
    await load(service, docker_archive("web:2"))
    image = (await service.manage(ImagesQuestion())).images[0]
    config = next(
        each for each in (store.folder / "web:2/blobs/sha256").iterdir() if b"Cmd" in each.read_bytes()
    )
    assert (image.name, image.id) == ("web:2", f"sha256:{hashlib.sha256(config.read_bytes()).hexdigest()}")
    assert image.size_bytes > len(packed(FILES))
    root = (await store.prepare("web:2", "task")).root
    for held in (store, ImageStore(store.folder, tmp_path / "unpacked")):
        held.hold("task", root)
        with pytest.raises(InUse, match="image web:2 is in use"):
            held.remove("web:2")
    store.release("task")
    assert not (await service.manage(ImagesQuestion(remove="web:2"))).images
    assert list(store.folder.iterdir()) == list((tmp_path / "unpacked").iterdir()) == []
    with pytest.raises(NotFound, match="no such image: web:2"):
        await service.manage(ImagesQuestion(remove="web:2"))


async def test_loading_replaces_the_image_of_the_same_name(service: ImageService, store: ImageStore) -> None:
    await load(service, docker_archive("web"))
    old = (await store.prepare("web", "old")).root
    await load(service, docker_archive("web", layer=[file("new")]))
    assert ((await store.prepare("web", "new")).root / "new").exists()
    await service.sweep()
    assert (old / "bin/run").exists()  # still in use by its task
    store.release("old")
    await asyncio.gather(service.sweep())
    assert not old.exists()


async def test_multi_platform_archive_of_another_machine_is_loaded(
    service: ImageService, tmp_path: Path
) -> None:
    with tarfile.open(fileobj=io.BytesIO(docker_archive("nginx", architecture="s390x"))) as saved:
        foreign = [(each, saved.extractfile(each).read() if each.isfile() else b"") for each in saved]
    oci_archive(tmp_path)
    layout = tmp_path / "nginx"
    own = [
        file(str(each.relative_to(layout)), each.read_bytes()) for each in layout.rglob("*") if each.is_file()
    ]
    assert (await load(service, packed([*foreign, *own]), name="nginx")).error == ""


def cross_built_archive(*, saved: str, complete: bool = True) -> bytes:
    """Return what `docker save` writes with the containerd store, for the variant `saved` of an image whose
    configurations each name the other variant's architecture. It has a signature too.
    """
    entries: Layer = []
    architectures = {"own": this_architecture(), "foreign": "s390x"}

    def blob(content: object) -> dict[str, str]:
        raw = content if isinstance(content, bytes) else json.dumps(content).encode()
        entries.append(file(f"blobs/{digest_of(raw).replace(':', '/')}", raw))
        return {"digest": digest_of(raw)}

    variants = []
    for name, other in (("foreign", "own"), ("own", "foreign")):
        before = len(entries)
        config, layer = blob({"architecture": architectures[other]}), blob(packed([file(name)]))
        manifest = blob({"config": config, "layers": [layer | {"mediaType": "tar"}]})
        variants.append(manifest | {"platform": {"os": "linux", "architecture": architectures[name]}})
        if name == saved:
            config_name, layer_name, _ = (info.name for info, _ in entries[before:])
            listed = [{"Config": config_name, "RepoTags": ["web"], "Layers": [layer_name]}]
            entries.append(file("manifest.json", json.dumps(listed).encode()))
        elif not complete:
            del entries[before:]
    image = blob({"manifests": variants}) | {"annotations": {"io.containerd.image.name": "web"}}
    signature = blob({}) | {"artifactType": "application/vnd.dev.sigstore.bundle.v0.3+json"}
    return packed([*entries, file("index.json", json.dumps({"manifests": [signature, image]}).encode())])


@pytest.mark.parametrize(
    ("saved", "complete"), [("own", True), ("own", False), ("foreign", True), ("", True)]
)
async def test_cross_built_image_is_chosen_by_its_index(
    service: ImageService, store: ImageStore, saved: str, *, complete: bool
) -> None:
    loaded = await load(service, cross_built_archive(saved=saved, complete=complete))
    assert (loaded.error, list(loaded.names)) == ("", ["web"])
    assert [each.name for each in (await store.prepare("web", "task")).root.iterdir()] == ["own"]


async def test_archive_with_only_a_foreign_variant_is_refused(service: ImageService) -> None:
    loaded = await load(service, cross_built_archive(saved="foreign", complete=False))
    assert "the image is for linux/s390x, but this host is" in loaded.error


async def test_longest_names_are_loaded_replaced_and_removed(
    service: ImageService, store: ImageStore
) -> None:
    one, two = (f"registry.example:5000/{'long/' * 50}names:{'t' * 127}{end}" for end in "12")
    await load(service, docker_archive(one, two))
    await load(service, docker_archive(two, layer=[file("new")]))
    assert store.names() == (HOST, one, two)
    assert store.remove(one) == [one]
    assert ((await store.prepare(two, "task")).root / "new").exists()


async def test_fields_of_an_archive_may_be_in_lower_case(service: ImageService) -> None:
    listed = [{"config": "c.json", "repoTags": ["web"], "layers": ["l"]}]
    entries = [
        file("c.json", b"{}"),
        file("l", packed(FILES)),
        file("manifest.json", json.dumps(listed).encode()),
    ]
    assert list((await load(service, packed(entries))).names) == ["web"]


async def test_loaded_image_survives_a_power_failure(store, tmp_path, monkeypatch, capsys):
    power, attempt = Power(tmp_path, monkeypatch), store.folder / ".attempt"
    monkeypatch.setattr(importing, "syncfs", power.sync_all)
    monkeypatch.setattr(importing, "limit_process", lambda: None)
    monkeypatch.setattr("sys.argv", ["importing", str(attempt), "", ""])
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(docker_archive("web")))))
    with pytest.raises(SystemExit):
        importing.run()
    store.put({name: attempt / each for name, each in json.loads(capsys.readouterr().out).items()})
    power.cut()
    assert ((await store.prepare("web", "task")).root / "bin/run").read_bytes() == b"#!/bin/sh"
