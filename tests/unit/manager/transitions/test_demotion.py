"""A manager reports the state "demoted" only once its disk reflects that, since it may be killed next."""

import asyncio
import shutil
from pathlib import Path

import pytest
from tests.support.ports import free_port

from swarmnet.api.v1 import local_pb2 as local
from swarmnet.manager import daemon as daemon_module
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.daemon import Daemon
from swarmnet.manager.settings import Settings


async def test_demoted_manager_needs_no_unlock_key_and_has_no_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state, killed, is_demoted = tmp_path / "state", tmp_path / "killed", asyncio.Event()

    async def demoted(*_: object) -> tuple[str, ...]:
        await is_demoted.wait()
        return ()

    monkeypatch.setattr(daemon_module, "wait_for_demotion", demoted)
    state.mkdir()
    listeners = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    daemon = Daemon(Settings(state, tmp_path, *listeners, "127.0.0.1"))
    await daemon.start()
    try:
        await daemon.init(local.InitRequest(autolock=True))
        assert ManagerFiles(state).lock.needs_unlock_key
        is_demoted.set()
        while daemon.info().state != "demoted":  # noqa: ASYNC110  catch the first iteration in that state
            await asyncio.sleep(0)
        shutil.copytree(state, killed)
    finally:
        await daemon.stop()
    assert not ManagerFiles(killed).lock.needs_unlock_key
    assert not (killed / "raft").exists()
