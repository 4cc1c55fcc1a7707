"""Which entry of an index a host takes, and which directory a name gets."""

from typing import Any

import pytest

from swarmnet.core.orchestrator import image_names
from swarmnet.worker.orchestrator.images import oci

DIGEST = "sha256:" + "0" * 64
ARTIFACT = {"artifactType": "application/spdx+json"}


def on(architecture: str, os: str = "linux", **more: str) -> dict[str, Any]:
    return {"platform": {"os": os, "architecture": architecture, **more}}


@pytest.mark.parametrize(
    ("entries", "chosen"),
    [
        ([{}, on("arm64", variant="v8")], 1),
        ([on("amd64"), {}], 1),
        ([on("amd64"), on("aarch64", "Linux")], 1),
        ([on("arm64", "windows"), on("unknown", "unknown"), on("arm64"), on("arm64")], 2),
        ([ARTIFACT, {}], 1),
        ([on("arm64") | {"mediaType": "application/xml"}, on("arm64")], 1),
        ([on("arm64") | {"artifactType": "application/vnd.oci.image.config.v1+json"}, on("arm64")], 0),
        ([{"mediaType": "application/json"}], 0),  # a stored index repeats what its manifest claims
        ([ARTIFACT, on("amd64")], None),
    ],
)
def test_entry_for_an_arm64_host(
    monkeypatch: pytest.MonkeyPatch, entries: list[dict[str, Any]], chosen: int | None
) -> None:
    monkeypatch.setattr("platform.machine", lambda: "aarch64")
    if chosen is None:
        with pytest.raises(ValueError, match="no variant for linux/arm64"):
            oci._pick(entries)
    else:
        assert oci._pick(entries) is entries[chosen]


@pytest.mark.parametrize(
    ("name", "digest", "folder"),
    [
        ("me/" + "a" * 195, "", "me%2F" + "a" * 195),  # the longest that 0.8.0 loaded
        ("a" * 183, DIGEST, f"{'a' * 183}@{DIGEST}"),  # and pulled
        ("[2001:db8::1]:5000/web:2", "", "[2001:db8::1]:5000%2Fweb:2"),
        ("a" * 255, "", "a" * 255),
        ("a" * 256, "", None),
        ("a" * 184, DIGEST, None),
        ("a/" * 127 + "a:" + "t" * 128, DIGEST, None),
    ],
)
def test_directory_name_is_shortened_only_if_it_must_be(name: str, digest: str, folder: str | None) -> None:
    found = image_names.pulled_folder_of(name, digest) if digest else image_names.folder_of(name)
    assert image_names.is_shortened(found) is (folder is None)
    assert found == folder or (folder is None and len(found) <= 255 and found.partition("@")[2] == digest)


@pytest.mark.parametrize("name", ["a" * 641, "[::1]", "[::1]:5000", "a~" + "0" * 64])
def test_invalid_name_has_no_directory(name: str) -> None:
    with pytest.raises(ValueError, match="invalid image name"):
        image_names.folder_of(name)
