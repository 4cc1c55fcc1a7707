"""A subprocess reports a full disk by its exit status, whatever its message says."""

import pytest

from swarmnet.api.v1.types_pb2 import RegistryAuth
from swarmnet.core.errors import FailedPrecondition
from swarmnet.host.registry import jobs, settings
from swarmnet.host.system import disk


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "is_full"),
    [
        ("disk.NoSpace('any words')", True),
        ("OSError(errno.EDQUOT, 'any words')", True),
        ("ValueError('in the words of the registry: No space left on device')", False),
    ],
)
async def test_only_a_local_lack_of_space_is_a_full_disk(error, is_full, tmp_path, monkeypatch):
    (tmp_path / "job.py").write_text(
        f"import errno\nfrom swarmnet.host.system import disk\ndisk.exit_with({error})"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.setattr(settings, "sources_of", lambda image: [])
    with pytest.raises(FailedPrecondition, match="words") as failed:
        await jobs.run(["job"], "image", RegistryAuth())
    assert disk.is_full(failed.value) is is_full
