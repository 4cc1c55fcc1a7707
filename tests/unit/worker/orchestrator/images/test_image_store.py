"""Tests of the image store, with plain directories and OCI layouts."""

import json
import secrets
import signal
import stat
from collections.abc import Callable, Iterator
from compression import zstd
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from tests.unit.image_layouts import Layout, file, folder, link, packed

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.orchestrator.image_names import HOST
from swarmnet.manager.orchestrator.scheduler_filters import has_image
from swarmnet.worker.orchestrator.images.images import DEFAULT_PATH, Image, ImageStore, User, arguments_of

pytestmark = pytest.mark.root
TASK = "task"


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    """Use a tmpfs, because unpacking ends with syncfs, which is slow on a disk that others write to."""
    with TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)


@pytest.fixture
async def store(tmp_path: Path) -> ImageStore:
    return ImageStore(tmp_path / "store", tmp_path / "unpacked")


@pytest.fixture
def layout(tmp_path: Path) -> Layout:
    return Layout(tmp_path / "store/web")


async def test_host_image_always_exists(store: ImageStore) -> None:
    assert store.names() == (HOST,)
    assert (await store.prepare(HOST, TASK)).root == Path("/")


@pytest.mark.parametrize("name", ["..", ".", "", "../store/web", "web/../web"])
async def test_image_name_is_not_treated_as_a_path(store: ImageStore, layout: Layout, name: str) -> None:
    with pytest.raises(FailedPrecondition, match="invalid image name"):
        await store.prepare(name, TASK)


async def test_directory_with_leading_dot_is_ignored(store: ImageStore, layout: Layout) -> None:
    layout.finish(layout.layer([file("a")]))
    layout.path.rename(layout.path.with_name(".web"))
    assert store.names() == (HOST,)
    layout.path.with_name(".web").rename(layout.path)
    assert store.names() == (HOST, "web")


async def test_plain_directory_is_used_in_place(store: ImageStore, tmp_path: Path) -> None:
    root = tmp_path / "store/tool/rootfs"
    root.mkdir(parents=True)
    image = await store.prepare("tool", TASK)
    assert (image.root, image.command, image.variables) == (root, (), (DEFAULT_PATH,))


async def test_a_layout_is_unpacked_and_its_configuration_kept(store: ImageStore, layout: Layout) -> None:
    layers = [
        layout.layer([folder("etc"), file("etc/passwd", b"web:x:1000:50::/:/bin/sh\n"), folder("bin")]),
        layout.layer([file("bin/run", b"#!", 0o4755)], compressed=False),
    ]
    config = {"Entrypoint": ["/bin/run"], "Cmd": ["-v"], "Env": ["A=1"], "WorkingDir": "/srv", "User": "web"}
    layout.finish(*layers, config=config)
    image = await store.prepare("web", TASK)
    assert stat.S_IMODE((image.root / "bin/run").stat().st_mode) == 0o4755
    assert arguments_of("web", image, (), ()) == ("/bin/run", "-v")
    assert arguments_of("web", image, (), ("-q",)) == ("/bin/run", "-q")
    assert arguments_of("web", image, ("/bin/sh",), ()) == ("/bin/sh",)
    assert image.variables == (DEFAULT_PATH, "A=1")
    assert (image.workdir, image.user) == ("/srv", User(1000, 50))
    assert (await store.prepare("web", TASK)).root == image.root


def test_empty_entrypoint_stands_for_none() -> None:
    image = Image(Path("/"), entrypoint=("wrap",), command=("serve",))
    assert arguments_of("web", image, [""], ["sh", ""]) == ("sh", "")
    with pytest.raises(InvalidArgument, match="also discards the command of image web"):
        arguments_of("web", image, [""], [])
    reset = Image(Path("/"), entrypoint=("",), command=("serve",))
    assert arguments_of("web", reset, [], []) == ("serve",)
    assert arguments_of("web", reset, [], ["sh"]) == ("sh",)


@pytest.mark.parametrize("shell", [None, ["/bin/bash", "-c"]])
async def test_shell_comes_from_the_image(store: ImageStore, layout: Layout, shell: list[str] | None) -> None:
    layout.finish(layout.layer([file("a")]), config={"Shell": shell})
    assert (await store.prepare("web", TASK)).shell == tuple(shell or ())


@pytest.mark.parametrize(
    ("machine", "platforms"),
    [
        ("x86_64", "amd64/v4 arm64 amd64/v3 amd64*"),
        ("x86_64", "amd64/v2 amd64/v1* amd64/v3"),
        ("x86_64", "amd64/v3 amd64/v2*"),
        ("aarch64", "arm/v7 arm64/v9 arm64/v8.2 arm64/v8*"),
        ("aarch64", "amd64 arm64/v9 arm64*"),
    ],
)
async def test_index_gives_the_variant_for_the_oldest_processor(
    store: ImageStore, layout: Layout, monkeypatch: pytest.MonkeyPatch, machine: str, platforms: str
) -> None:
    monkeypatch.setattr("platform.machine", lambda: machine)
    index, manifests = layout.path / "index.json", []
    for each in platforms.split():
        layout.finish(layout.layer([file("a")]), config={"Cmd": [each]})
        architecture, _, variant = each.removesuffix("*").partition("/")
        platform = {"os": "linux", "architecture": architecture} | ({"variant": variant} if variant else {})
        manifests.append(json.loads(index.read_bytes())["manifests"][0] | {"platform": platform})
    index.write_text(json.dumps({"manifests": manifests}))
    assert (await store.prepare("web", TASK)).command[0].endswith("*")


@pytest.mark.parametrize(
    ("given", "found"),
    [
        ("web", User(1000, 50, (7, 9))),
        ("1000", User(1000, 50, (7, 9))),
        ("web:audio", User(1000, 7)),
        ("web:5", User(1000, 5)),
        ("77", User(77)),
        ("", User(groups=(9,))),
    ],
)
async def test_user_and_groups_are_resolved_in_the_image(
    store: ImageStore, layout: Layout, given: str, found: User
) -> None:
    users = b"root:x:0:0::/:\nweb:x:1000:50::/:/bin/sh\n"
    groups = b"# groups\nweb:x:50:\naudio:x:7:other,web\nwebs:x:8:webs\nall:x:9:web,root\n"
    layout.finish(
        layout.layer([file("etc/passwd", users), file("etc/group", groups)]), config={"User": given}
    )
    assert (await store.prepare("web", TASK)).user == found


async def test_passwd_and_group_may_be_symbolic_links(store: ImageStore, layout: Layout) -> None:
    """Images built with Nix have such links."""
    users = [file("nix/passwd", b"web:x:1000:50::/:/bin/sh\n"), file("nix/group", b"all:x:9:web\n")]
    links = [link("etc/passwd", "/nix/passwd"), link("etc/group", "../nix/group")]
    layout.finish(layout.layer([*users, *links]), config={"User": "web"})
    assert (await store.prepare("web", TASK)).user == User(1000, 50, (9,))


@pytest.mark.parametrize(
    ("given", "number"),
    [("", 15), ("SIGQUIT", 3), ("quit", 3), ("10", 10), ("SIGRTMIN+3", signal.SIGRTMIN + 3)],
)
async def test_stop_signal_comes_from_the_image(
    store: ImageStore, layout: Layout, given: str, number: int
) -> None:
    layout.finish(layout.layer([file("a")]), config={"StopSignal": given})
    assert (await store.prepare("web", TASK)).stop_signal == number


def _wrong_digest(layout: Layout) -> None:
    layer = layout.layer([file("a")])
    layout.finish(layer)
    (layout.path / "blobs/sha256" / layer["digest"].removeprefix("sha256:")).write_bytes(b"other")


def _missing_layer(layout: Layout) -> None:
    layout.finish({"digest": "sha256:" + "0" * 64, "mediaType": "application/vnd.oci.image.layer.v1.tar"})


def _climbing_digest(layout: Layout) -> None:
    layout.finish({"digest": "sha256:../../oci-layout", "mediaType": "tar"})


def _unknown_kind(layout: Layout) -> None:
    layout.finish(layout.layer([file("a")]) | {"mediaType": "application/vnd.oci.image.layer.v1.tar+lzma"})


def _no_tar(layout: Layout) -> None:
    layout.finish(layout.blob(b"junk" * 200) | {"mediaType": "application/vnd.oci.image.layer.v1.tar"})


def _loop(layout: Layout) -> None:
    layout.finish(layout.layer([link("a", "b"), link("b", "a"), file("a/x")]))


def _unknown_user(layout: Layout) -> None:
    layout.finish(layout.layer([file("a")]), config={"User": "nobody-there"})


def _too_many_users(layout: Layout) -> None:
    layout.finish(layout.layer([file("etc/passwd", bytes(17 << 20))]))


def _unknown_signal(layout: Layout) -> None:
    layout.finish(layout.layer([file("a")]), config={"StopSignal": "SIGNOPE"})


def _no_object(layout: Layout) -> None:
    (layout.path / "index.json").write_text("[1]")


def _no_index(layout: Layout) -> None:
    (layout.path / "index.json").write_text("{")


@pytest.mark.parametrize(
    "damage",
    [
        _wrong_digest,
        _missing_layer,
        _climbing_digest,
        _unknown_kind,
        _no_tar,
        _loop,
        _unknown_user,
        _too_many_users,
        _unknown_signal,
        _no_object,
        _no_index,
    ],
)
async def test_corrupt_image_is_refused(
    store: ImageStore, layout: Layout, damage: Callable[[Layout], None], tmp_path: Path
) -> None:
    damage(layout)
    with pytest.raises(FailedPrecondition, match="image web cannot be used: "):
        await store.prepare("web", TASK)
    assert list((tmp_path / "unpacked").glob(".*")) == []


async def test_layers_with_zstd_are_unpacked(store: ImageStore, layout: Layout) -> None:
    kind = {"mediaType": "application/vnd.oci.image.layer.v1.tar+zstd"}
    layout.finish(layout.blob(zstd.compress(packed([file("a")]))) | kind)
    assert ((await store.prepare("web", TASK)).root / "a").read_bytes() == b"x"


@pytest.mark.parametrize("name", ["web:latest", "docker.io/library/web", "docker.io/library/web:latest"])
async def test_equivalent_names_find_the_image(store: ImageStore, layout: Layout, name: str) -> None:
    layout.finish(layout.layer([file("a")]))
    assert (await store.prepare(name, TASK)).root.is_dir()
    assert has_image(types.NodeCapabilities(images=store.names()), name)
    store.release(TASK)
    store.remove(name)
    assert store.names() == (HOST,)


async def test_put_replaces_image_with_equivalent_name(store: ImageStore, tmp_path: Path) -> None:
    store.folder.mkdir()
    for name in ("web", "web:latest", "web"):
        (layout := Layout(tmp_path / "new")).finish(layout.layer([file("a", secrets.token_bytes(8))]))
        whole = layout.path / "index.json"
        expected = whole.read_bytes()
        store.put({name: layout.path})
        assert store.names() == tuple(dict.fromkeys((HOST, "web", name)))
        (kept,) = store.folder.glob("[!.]*/index.json")
        assert kept.read_bytes() == expected
