"""Malformed archives, layers, configurations and user tables are refused with their cause."""

import io
import json
import tarfile
from pathlib import Path

import pytest
from tests.unit.image_layouts import Layout, file, link, packed

from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.worker.orchestrator.images import merged
from swarmnet.worker.orchestrator.images.images import Image, ImageStore, User, user_in
from swarmnet.worker.orchestrator.images.importing import import_archive
from swarmnet.worker.orchestrator.images.layers import Tree


def header(kind: bytes = tarfile.REGTYPE, **pax: str) -> bytes:
    info, _ = link("a", "", kind)
    info.pax_headers = pax
    return info.tobuf()


def listing(name: str, document: object) -> bytes:
    return packed([file("c", b"{}"), file(name, json.dumps(document).encode())])


ARCHIVES = {
    "unexpected end of data": lambda: header(b"Z", size=str(2**70)),
    "negative size|invalid offset": lambda: header(size="-1"),  # newer Pythons notice it first
    "invalid extended header": lambda: header(uid="0")[:-512] * 2000,
    "is not valid JSON": lambda: packed([file("manifest.json", b"[" * 100_000)]),
    "larger than 4 MiB": lambda: packed([file("manifest.json", bytes((4 << 20) + 1))]),
    "more than 10000 files": lambda: header(tarfile.DIRTYPE) * 10_001,
    "must be a string": lambda: listing("manifest.json", [{"Config": "c", "Layers": [], "RepoTags": [1]}]),
    "has no file 'gone'": lambda: listing("manifest.json", [{"Config": "c", "Layers": ["gone"]}]),
    "has no blob 000": lambda: listing("index.json", {"manifests": [{"digest": "sha256:" + "0" * 64}]}),
}
LAYERS = {
    "bad checksum": header() + b"b" + header()[1:],
    "unexpected end of data": packed([file("a", b"data")])[:515],
    "end of data": packed([file(".wh.a", b"data")])[:515],
    "truncated header": header() + header()[:300],
    "invalid owner or time": header(mtime="nan"),
    "NUL character": header(path="a\0b"),
    "more than 256 levels": header(path="a/" * 256 + "a"),
    "is larger than": header(path="a/" * 20 + "a"),
}


@pytest.mark.parametrize("cause", ARCHIVES)
def test_malformed_archive_is_refused(tmp_path: Path, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        import_archive(io.BufferedReader(io.BytesIO(ARCHIVES[cause]())), tmp_path, "", "web")


@pytest.mark.root
@pytest.mark.parametrize("cause", LAYERS)
def test_malformed_layer_is_refused(tmp_path: Path, cause: str) -> None:
    with pytest.raises((ValueError, tarfile.TarError), match=cause):
        Tree(tmp_path, max_bytes=10 * 4096).apply(io.BytesIO(LAYERS[cause]))


@pytest.mark.root
@pytest.mark.parametrize("padding", [0, 100, 510, 511, 600])
def test_layer_needs_no_padding_or_end_marker(tmp_path: Path, padding: int) -> None:
    Tree(tmp_path).apply(io.BytesIO(packed([file("a")])[: 513 + padding]))
    assert (tmp_path / "a").read_bytes() == b"x"


def test_link_with_two_leading_slashes_stays_in_the_image(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(f"/{tmp_path}")
    assert merged.resolve(tmp_path, "link") == tmp_path / tmp_path.relative_to("/")


async def prepared(tmp_path: Path, config: object) -> Image:
    (tmp_path / "store/web/rootfs").mkdir(parents=True)
    (tmp_path / "store/web/config.json").write_text(json.dumps({"config": config}))
    return await ImageStore(tmp_path / "store", tmp_path / "unpacked").prepare("web", "task")


@pytest.mark.parametrize(
    ("config", "cause"),
    [
        ({"Env": "A=1"}, "Env must be a list"),
        ({"User": 7}, "User must be a string"),
        ({"StopSignal": "RTMIN+x"}, "invalid stop signal"),
        ({"Healthcheck": {"Retries": 2**70}}, "invalid Test or Retries"),
        ({"Healthcheck": {"Interval": 2**70}}, "Interval of the image's health check is too long"),
    ],
)
async def test_malformed_setting_is_named(tmp_path: Path, config: object, cause: str) -> None:
    with pytest.raises(FailedPrecondition, match=cause):
        await prepared(tmp_path, config)


async def test_settings_may_be_in_any_case(tmp_path: Path) -> None:
    settings = {"user": "7", "ENV": ["PATH=/bin", "BARE", ""], "HealthCheck": {"test": ["CMD", "true"]}}
    image = await prepared(tmp_path, settings)
    assert (image.user, image.variables, image.health.test) == (User(7), ("PATH=/bin",), ["CMD", "true"])


async def test_command_as_a_string_is_one_argument(tmp_path: Path) -> None:
    assert (await prepared(tmp_path, {"Cmd": "run"})).command == ("run",)


@pytest.mark.parametrize("index", ["[" * 100_000, '{"manifests": [1]}'], ids=["deep", "mistyped"])
async def test_corrupt_layout_can_be_listed_and_removed(tmp_path: Path, index: str) -> None:
    (Layout(tmp_path / "store/web").path / "index.json").write_text(index)
    store = ImageStore(tmp_path / "store", tmp_path / "unpacked")
    await store.sweep()
    assert [each.name for each in store.stored()] == store.remove("web") == ["web"]


def with_users(root: Path, passwd: str, group: str = "") -> Path:
    (root / "etc").mkdir()
    (root / "etc/passwd").write_text(passwd)
    (root / "etc/group").write_text(group)
    return root


def test_image_cannot_turn_a_numeric_user_into_root(tmp_path: Path) -> None:
    assert user_in(with_users(tmp_path, "1000:x:0:0::/:", "1000:x:0:"), "1000:1000") == User(1000, 1000)


@pytest.mark.parametrize("name", ["app", "7", "007"])
def test_comments_and_white_space_in_tables_are_ignored(tmp_path: Path, name: str) -> None:
    with_users(tmp_path, "#old:x:7:1\n  app:x:7:8::/home:sh\r\n", "#old:x:5:app\ndos:x:9:other,app\r\n")
    assert user_in(tmp_path, name) == User(7, 8, (9,), "/home")


def test_passwd_row_may_end_after_the_id(tmp_path: Path) -> None:
    assert user_in(with_users(tmp_path, "app:x:7"), "app") == User(7)


@pytest.mark.parametrize("user", ["uid", "gid", "member", "4294967295"])
def test_id_beyond_the_kernels_range_is_refused(tmp_path: Path, user: str) -> None:
    with_users(tmp_path, f"uid:x:{2**32}:1\ngid:x:1:{2**32}\nmember:x:2:2", f"big:x:{2**32}:member")
    with pytest.raises(InvalidArgument, match="id is above 4294967294"):
        user_in(tmp_path, user)
