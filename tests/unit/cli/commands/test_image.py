"""Tests of `swarmnet image`."""

import io
import tarfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.unit.fake_swarm import FakeSwarm, Host, make_host

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.images_pb2 import Image, ImageLoad, ImagesQuestion, NodeImages, PrunedImages
from swarmnet.cli.commands.image import upload
from swarmnet.core.errors import NotLeader


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    monkeypatch.setattr(upload, "PAUSE_S", 0)
    yield from make_host(tmp_path, capsys, monkeypatch)


class Store:
    """A fake image store that accepts 300 kB per request and records what it received."""

    def __init__(self) -> None:
        self.received = bytearray()
        self.origin = ""

    def take(self, question: ImagesQuestion) -> NodeImages:
        if question.remove:
            return NodeImages()
        if not question.HasField("portion"):
            return NodeImages(images=[Image(name="web", size_bytes=5)])
        chunk = question.portion
        assert chunk.offset <= len(self.received)
        self.origin = chunk.origin
        self.received += chunk.data[len(self.received) - chunk.offset :][:300_000]
        load = ImageLoad(received=len(self.received), done=chunk.last)
        load.names.extend(["web:2"] * chunk.last)
        return NodeImages(load=load)


def worker(host: Host) -> Store:
    fake, store = FakeSwarm("Local", "ImageStore"), Store()
    host.serve(fake, f"unix://{host.run_dir}/worker.sock")
    fake.answers["Manage"] = [store.take]
    return store


def test_load_sends_a_file_to_the_local_worker(host: Host, tmp_path: Path) -> None:
    store, archive = worker(host), tmp_path / "my-app.tar.gz"
    archive.write_bytes(bytes(range(256)) * 9000)
    done = host.swarmnet("image", "load", "-i", str(archive))
    assert (done.status, done.out, done.err) == (0, "Loaded image: web:2\n", "")
    assert (bytes(store.received), store.origin) == (archive.read_bytes(), "my-app")


def test_load_sends_a_directory_as_a_tar_archive(host: Host, tmp_path: Path) -> None:
    store, layout = worker(host), tmp_path / "nginx"
    (layout / "blobs").mkdir(parents=True)
    (layout / "oci-layout").write_text("{}")
    (layout / "blobs/large").write_bytes(b"0123456" * 200_000)
    assert host.swarmnet("image", "load", str(layout)).status == 0
    with tarfile.open(fileobj=io.BytesIO(bytes(store.received))) as archive:
        files = {each.name: archive.extractfile(each).read() for each in archive}  # type: ignore[union-attr]
    assert files == {"oci-layout": b"{}", "blobs/large": b"0123456" * 200_000}


def test_worker_only_host_manages_its_own_images(host: Host) -> None:
    worker(host)
    assert "web         " in host.swarmnet("image", "ls").out
    assert host.swarmnet("image", "rm", "web").out == "web\n"


def test_load_to_all_nodes_retries_and_survives_failing_nodes(
    host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """w1 loses its manager once, w2's disk is full after the first chunk, w3 is down, w4 never responds."""
    stores, silent = defaultdict(Store), {"w1"}
    pauses: list[float] = []  # each counts as a second, and no other time passes
    monkeypatch.setattr(upload, "time", SimpleNamespace(monotonic=pauses.__len__, sleep=pauses.append))
    monkeypatch.setattr(upload, "TIMEOUT_S", 3)

    def load(request: control.LoadImageRequest) -> control.LoadImageResponse:
        answer = control.LoadImageResponse()
        for node in request.nodes:
            entry = answer.nodes.add(node_id=node, hostname=node)
            if node == "w4" or (request.portion.offset and node in silent):
                entry.unheard = "no session"
                silent.discard(node)
            elif node == "w2" and request.portion.offset:
                entry.load.error = "no room"
            else:
                entry.load.CopyFrom(stores[node].take(ImagesQuestion(portion=request.portion)).load)
        return answer

    nodes = control.ListNodesResponse()
    for name in ("w1", "w2", "w3", "w4"):
        node = nodes.nodes.add().node
        node.meta.id = node.hostname = name
        node.role = types.ROLE_WORKER
        node.state = types.NODE_STATE_DOWN if name == "w3" else types.NODE_STATE_READY
    manager = host.manager()
    manager.answers |= {"ListNodes": [nodes], "LoadImage": [load]}
    archive = tmp_path / "web.tar"
    archive.write_bytes(bytes(range(256)) * 9000)
    done = host.swarmnet("image", "load", "--all", str(archive))
    assert done.status == 1
    assert done.out == "Loaded image: web:2 on w1\n"
    assert "Warning: skipping workers that are down: w3" in done.err
    assert "not loaded on w2: no room" in done.err
    assert "not loaded on w4: no session" in done.err
    assert bytes(stores["w1"].received) == archive.read_bytes()


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("/nowhere/web.tar",), "cannot read /nowhere/web.tar"),
        (("/proc/self/fd",), "is not an OCI image layout"),
        (("--all", "--node", "w1", "/dev/null"), "conflicting options"),
    ],
)
def test_load_rejects_invalid_input_before_sending(
    host: Host, arguments: tuple[str, ...], expected: str
) -> None:
    done = host.swarmnet("image", "load", *arguments)
    assert (done.status, expected in done.err) == (1, True)


def test_prune_sums_up_the_nodes_and_fails_for_a_silent_one(host: Host) -> None:
    def prune(request: control.PruneImagesRequest) -> control.PruneImagesResponse:
        names = ["loaded" if request.all else "pulled"]
        nodes = [PrunedImages(hostname=each, names=names, reclaimed_bytes=10**6) for each in ("w1", "w2")]
        return control.PruneImagesResponse(nodes=nodes, errors=["cannot prune node w3: silent"])

    host.manager().answers["PruneImages"] = [prune]
    done = host.swarmnet("image", "prune")
    assert done.out == "Deleted: pulled on w1\nDeleted: pulled on w2\nTotal reclaimed space: 2MB\n"
    assert (done.status, "w3: silent" in done.err) == (1, True)
    unconfirmed = host.swarmnet("image", "prune", "-a")
    assert (unconfirmed.out, "Add --force" in unconfirmed.err) == ("", True)
    assert "Deleted: loaded" in host.swarmnet("image", "prune", "-af").out


def test_ls_selects_by_reference(host: Host) -> None:
    names = ["web@sha256:00", "web:2", "webapp:2", "hub:5000/web"]
    images = [Image(name=each) for each in names]
    host.manager().answers["ListImages"] = [control.ListImagesResponse(images=images)]
    for argument, expected in {
        "web": names[:2],
        "docker.io/library/web:latest": names[:1],
        "--filter=reference=web*:2": names[1:3],
        "hub:5000/web": names[3:],
        "hub": [],
    }.items():
        assert host.swarmnet("image", "ls", "-q", argument).out.split() == expected


def test_rm_prints_warnings(host: Host) -> None:
    host.manager().answers["RemoveImage"] = [control.RemoveResponse(warnings=["needed"])]
    done = host.swarmnet("image", "rm", "web")
    assert (done.status, done.out, done.err) == (0, "web\n", "Warning: needed\n")


@pytest.mark.parametrize(("election_s", "status"), [(8, 0), (20, 1)])
def test_load_waits_a_limited_time_for_an_election(host, tmp_path, monkeypatch, election_s, status):
    store, pauses = Store(), []
    monkeypatch.setattr(upload, "time", SimpleNamespace(monotonic=pauses.__len__, sleep=pauses.append))
    monkeypatch.setattr(upload, "TIMEOUT_S", 10)

    def load(request):
        if request.portion.offset and len(pauses) < election_s:
            raise NotLeader("this manager is not the leader")
        if request.portion.offset and len(pauses) < election_s + 8:
            return control.LoadImageResponse(nodes=[{"node_id": "w1", "unheard": "no session"}])
        taken = store.take(ImagesQuestion(portion=request.portion))
        return control.LoadImageResponse(nodes=[{"node_id": "w1", "load": taken.load}])

    node = types.Node(meta={"id": "w1"}, hostname="w1", role=types.ROLE_WORKER, state=types.NODE_STATE_READY)
    nodes = control.ListNodesResponse(nodes=[{"node": node}])
    host.manager().answers |= {"ListNodes": [nodes], "LoadImage": [load]}
    (archive := tmp_path / "web.tar").write_bytes(bytes(range(256)) * 9000)
    assert host.swarmnet("image", "load", "--all", str(archive)).status == status
    assert (store.received == archive.read_bytes()) == (status == 0)
