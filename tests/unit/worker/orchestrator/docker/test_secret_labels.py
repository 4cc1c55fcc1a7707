"""The SELinux label of container tasks' secrets. No test runs under a real policy."""

import errno
import os
from types import SimpleNamespace

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.worker.orchestrator.docker import files

pytestmark = pytest.mark.root


@pytest.fixture
def provide(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "SELINUX", tmp_path / "enforce")
    spec = types.ServiceSpec(secrets=[{"id": "a", "target": "/a"}], configs=[{"id": "b", "target": "/b"}])
    task = SimpleNamespace(task_id="t", service_spec=spec, blobs={"a": b"1", "b": b"2"})
    store = files.SecretFiles(tmp_path / "files")
    yield lambda: [path for path, _ in store.provide(task)]
    store.remove_all()


def test_files_get_a_container_label_only_under_selinux(provide, monkeypatch):
    labels = []
    monkeypatch.setattr(os, "setxattr", lambda *call: labels.append(call))
    paths = provide()
    assert (len(paths), labels) == (2, [])
    files.SELINUX.touch()
    provide()
    assert labels == [(each, "security.selinux", b"system_u:object_r:container_file_t:s0") for each in paths]


def test_a_policy_without_container_types_fails_no_task(provide, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EINVAL, "unknown label")

    monkeypatch.setattr(os, "setxattr", refuse)
    files.SELINUX.touch()
    assert [each.read_bytes() for each in provide()] == [b"1", b"2"]
