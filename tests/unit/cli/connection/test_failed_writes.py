"""A command that cannot write credentials or a context keeps the previous ones, and can be repeated."""

import errno
import itertools
import os

import pytest

from swarmnet.api.v1 import ca_pb2
from swarmnet.api.v1 import control_pb2 as control


def fail_each_rename(host, folder, *command):
    """Fail the command at one rename after another, until it succeeds. Return the number of failures."""

    def files():
        return {each: each.read_bytes() for each in folder.rglob("*") if each.is_file()}

    def replace(*paths):
        if next(left) == 0:
            raise OSError(errno.ENOSPC, "No space left on device")
        real(*paths)

    before, real = files(), os.replace
    for failures in range(20):
        left = itertools.count(failures, -1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "replace", replace)
            result = host.swarmnet(*command)
        if result.status == 0:
            break
        assert "No space left" in result.err
        assert files() == before
    assert failures
    assert files() != before
    return failures


def credentials(folder):
    folder.mkdir()
    for name in ("ca.pem", "cert.pem", "key.pem"):
        (folder / name).write_text(f"{name} of {folder.name}")
    return str(folder)


def test_failed_create_keeps_the_old_credentials_and_frees_the_name(host, tmp_path):
    fake, folder = host.manager(), tmp_path / "old"
    issued = ca_pb2.IssueCertificateResponse(node_id="new", certificate_pem="c", root_certificate_pem="r")
    fake.answers["IssueClientCertificate"] = [issued] * 20
    fake.answers["RemoveClient"] = [control.RemoveClientResponse()] * 20
    failures = fail_each_rename(host, folder, "swarm", "credentials", "create", credentials(folder))
    assert fake.requests["RemoveClient"] == [control.GetRequest(ref="new")] * failures
    assert sorted(os.listdir(folder)) == ["ca.pem", "cert.pem", "key.pem"]


def test_failed_context_commands_change_nothing(host, tmp_path):
    old, new = credentials(tmp_path / "old"), credentials(tmp_path / "new")
    fail_each_rename(host, tmp_path, "context", "create", "--host", "m1", "--credentials", old, "prod")
    fail_each_rename(host, tmp_path, "context", "update", "--credentials", new, "prod")
    fail_each_rename(host, tmp_path, "context", "use", "prod")
    fail_each_rename(host, tmp_path, "context", "rm", "--force", "prod")
