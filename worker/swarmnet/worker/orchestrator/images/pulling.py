"""The subprocess that downloads an image from a registry into a new OCI layout.

      python -m swarmnet.worker.orchestrator.images.pulling LAYOUT

LAYOUT is a temporary directory in the image store. Layers that other images there have are hard-linked. The
process prints its progress, and finally the digest of the manifest or index that the image's name refers to.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import requests

from swarmnet.core.orchestrator.task_display import PULLING
from swarmnet.host.registry.client import Repository, serve
from swarmnet.host.system.libc import syncfs
from swarmnet.worker.orchestrator.images import oci
from swarmnet.worker.orchestrator.images.layers import DiskQuota
from swarmnet.worker.orchestrator.images.unpacking import limit_process

_ATTEMPTS: Final = 3
"""How often the download of a blob is tried if its connection breaks."""
_REPORT_S: Final = 0.25


class Download:
    def __init__(self, repository: Repository, layout: Path) -> None:
        self._repository, self._layout = repository, layout
        self._quota = DiskQuota(layout, what="the image")
        self._done_bytes = self._total_bytes = 0
        self._report_at = 0.0

    def run(self) -> str:
        """Download the variant of the image for this host, and return the image's digest."""
        (self._layout / "blobs/sha256").mkdir(parents=True)
        digest = self._fetch_manifest(self._repository.reference)
        top = oci.document(self._layout, digest)
        manifest = oci.find(self._layout, top, self._fetch_variant) if "manifests" in top else digest
        content = oci.document(self._layout, manifest)
        self._total_bytes = sum(each["size"] for each in (content["config"], *content["layers"]))
        self._fetch_blob(content["config"]["digest"], content["config"]["size"])
        oci.check_platform(self._layout, manifest)
        for layer in content["layers"]:
            self._fetch_blob(layer["digest"], layer["size"])
        oci.write_index(self._layout, manifest)
        syncfs(os.open(self._layout, os.O_RDONLY | os.O_DIRECTORY))
        return digest

    def _fetch_manifest(self, reference: str) -> str:
        digest, content = self._repository.manifest(reference)
        oci.blob_path(self._layout, digest).write_bytes(content)
        return digest

    def _fetch_variant(self, digest: str) -> None:
        oci.blob_path(self._layout, digest).write_bytes(self._repository.manifest(digest)[1])

    def _fetch_blob(self, digest: str, size_bytes: int) -> None:
        if not oci.blob_path(self._layout, digest).exists() and not self._link(digest):
            self._quota.take(size_bytes)
            for attempt in range(1, _ATTEMPTS + 1):
                try:
                    self._download(digest, size_bytes)
                    break
                except requests.RequestException:
                    if attempt == _ATTEMPTS:
                        raise
        self._done_bytes += size_bytes

    def _link(self, digest: str) -> bool:
        """Hard-link an intact copy of a blob from another image in the store, and report success."""
        for other in self._layout.parent.glob("[!.]*"):
            with suppress(OSError, ValueError), oci.open_blob(other, digest):
                os.link(oci.blob_path(other, digest), oci.blob_path(self._layout, digest))
                return True
        return False

    def _download(self, digest: str, size_bytes: int) -> None:
        with oci.blob_path(self._layout, digest).open("wb") as file:
            for chunk in self._repository.blob(digest, size_bytes):
                file.write(chunk)
                if (now := time.monotonic()) >= self._report_at:
                    self._report_at = now + _REPORT_S
                    os.utime(self._layout)  # or the store would take the directory for abandoned
                    done_bytes = self._done_bytes + file.tell()
                    _print(f"{PULLING}: {done_bytes / 1e6:.1f}/{self._total_bytes / 1e6:.1f} MB")


def _print(line: str) -> None:
    os.write(1, f"{line}\n".encode())


if __name__ == "__main__":
    limit_process()
    serve(lambda repository: _print(Download(repository, Path(sys.argv[1])).run()))
