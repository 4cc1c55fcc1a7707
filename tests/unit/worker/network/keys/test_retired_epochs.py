"""A worker never installs an epoch that it has retired."""

import json
import threading
from pathlib import Path

import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.core.errors import Internal
from swarmnet.core.network.keys.derivation import EpochSecret
from swarmnet.core.network.keys.epochs import Epoch, Epochs, Role, epochs
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.keys.retired_epochs import RetiredEpochs

_ROLES = {"p": Role.PREVIOUS, "c": Role.CURRENT, "n": Role.NEXT}


def keys(text: str) -> dict[str, Epochs]:
    """Parse "5p 6c": epoch 5 is the previous one, 6 the current one."""
    secret = SecretBytes(bytes(32))
    live = (Epoch(EpochSecret("net", int(each[:-1]), secret), _ROLES[each[-1]]) for each in text.split())
    return {"net": epochs("net", live)}


@pytest.mark.parametrize(
    ("held", "offered", "installed"),
    [
        ("7c", "7c 8n", "7c 8n"),
        ("7c", "5c", "7c"),
        ("7c", "6c 7n", "7c"),
        ("7c", "6p 7c", "7c"),
        ("7c", "5c 42n", "7c 42n"),
        ("7c 42n", "5p 42c", "7p 42c"),
        ("7p 8c", "5c 42n", "7p 8c 42n"),
        ("7c", "5c 23n", "23n"),  # 7 and 23 would have the same SPI
        ("23c", "5c 39n", "39n"),
        ("7n", "5c", "7n"),
    ],
)
async def test_held_epochs_replace_retired_ones(
    held: str, offered: str, installed: str, tmp_path: Path
) -> None:
    record = RetiredEpochs(tmp_path / "retired.json")
    await record.admit("node", keys(held), {})
    assert await record.admit("node", keys(offered), keys(held)) == keys(installed)
    assert record.refused == ({} if offered == installed else {"net": keys(held)["net"].numbers()[0] - 1})


async def test_the_record_outlives_the_process_and_the_network_but_not_the_node_id(tmp_path: Path) -> None:
    first = RetiredEpochs(tmp_path / "retired")
    await first.admit("node", keys("7c"), {})
    await first.admit("node", {}, keys("7c"))
    assert await RetiredEpochs(tmp_path / "retired").admit("node", keys("6c"), {}) == keys("")
    assert await RetiredEpochs(tmp_path / "retired").admit("rejoined", keys("1c"), {}) == keys("1c")


async def test_a_stalled_disk_stops_no_rotation(tmp_path, monkeypatch):
    thaw = threading.Event()
    monkeypatch.setattr("swarmnet.host.system.stalls.SAMPLE_S", 0.01)
    monkeypatch.setattr("swarmnet.host.aio.disk_thread._TIMEOUT_S", 0.02)
    monkeypatch.setattr("os.fsync", lambda _: thaw.wait(TIMEOUT_S))
    record = RetiredEpochs(tmp_path / "retired")
    for offered in (keys("7c"), keys("8c")):
        assert await record.admit("node", offered, {}) == offered
        assert "stalled" in record.error
    assert await record.admit("node", keys("7c"), {}) == keys("")
    thaw.set()


async def test_a_disk_error_stops_no_rotation_and_the_write_is_retried(tmp_path: Path) -> None:
    record = RetiredEpochs(tmp_path / "retired")
    (tmp_path / "retired.new").mkdir()
    assert await record.admit("node", keys("7c"), {}) == keys("7c")
    assert "cannot record" in record.error
    (tmp_path / "retired.new").rmdir()
    await record.admit("node", keys("7c"), keys("7c"))
    assert not record.error
    assert await RetiredEpochs(tmp_path / "retired").admit("node", keys("6c"), {}) == keys("")


def test_a_damaged_record_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "retired").write_text("[]")
    with pytest.raises(Internal, match="retired key epochs"):
        RetiredEpochs(tmp_path / "retired")


async def test_each_rotation_retires_an_epoch_and_nothing_else_writes_the_file(tmp_path: Path) -> None:
    record = RetiredEpochs(path := tmp_path / "retired")
    for number in (1, 2):
        await record.admit("node", keys(f"{number}c {number + 1}n"), {})
        assert (path.exists(), record.error) == (False, "")
        await record.admit("node", keys(f"{number + 1}c"), {})
        assert await RetiredEpochs(path).admit("node", keys(f"{number}c"), {}) == keys("")
        path.unlink()


@pytest.mark.parametrize(("count", "forgotten"), [(8190, set()), (8191, {"2"})])
async def test_full_record_forgets_the_least_recently_rotated_scope_that_is_not_held(
    tmp_path, count, forgotten
):
    retired = dict.fromkeys(["net", *map(str, range(1, count))], 1)
    (path := tmp_path / "retired").write_text(json.dumps({"node": "node", "retired": retired}))
    await RetiredEpochs(path).admit("node", keys("3c") | {"1": epochs("1", ())}, {})
    kept = json.loads(path.read_text())["retired"]
    assert (retired.keys() - kept.keys(), list(kept)[-1]) == (forgotten, "net")
