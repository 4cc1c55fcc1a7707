"""The secret of a retired epoch soon disappears from every manager's files, even when they are decrypted."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from tests.e2e.cli import shorten_retire_grace
from tests.e2e.sites import Host, Site, eventually, new_site
from tests.e2e.swarm_secrets import kek_of, state_of
from tests.unit.raft_opened import files_of, keys_in, opened

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.core.store.secrecy import secrets_in


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with new_site(tmp_path) as made:
        yield made


def epoch_secrets(host: Host, folder: Path) -> set[bytes]:
    """Return the epoch secrets of all scopes, read from a new backup."""
    scopes = state_of(host, folder).all(store.ScopeSecrets)
    return {secret for scope in scopes for secret in secrets_in(scope)}


def readable(host: Host, secrets: set[bytes]) -> set[bytes]:
    """Return the `secrets` that occur in the manager's Raft files, decrypted with the keys on its disk."""
    directory = host.folder / "state/raft"
    try:
        text = opened(files_of(directory), keys_in(directory, kek_of(host)))
    except FileNotFoundError:  # the manager replaced a file; the caller retries
        return secrets
    return {each for each in secrets if each in text}


def test_retired_epoch_is_erased_from_all_managers_and_later_backups(site: Site, tmp_path: Path) -> None:
    first = site.host("manager")
    first.ok("swarm", "init")
    shorten_retire_grace(str(first.run_dir))
    managers = [first, *(site.joined("manager", first) for _ in range(2))]
    first.ok("network", "create", "--driver", "overlay", "--opt", "encrypted", "front")
    old = epoch_secrets(first, tmp_path)
    assert len(old) == 2
    for manager in managers:
        eventually(lambda manager=manager: readable(manager, old) == old)  # type: ignore[misc]
    lagging = managers[2]
    lagging.kill()

    first.ok("key", "rotate")
    eventually(lambda: not old & epoch_secrets(first, tmp_path))
    new = epoch_secrets(first, tmp_path)
    assert len(new) == 2
    for manager in managers[:2]:
        eventually(partial(has_erased, manager, old))
        assert readable(manager, new) == new
    assert readable(lagging, old) == old, "a manager that is down keeps what it has"
    lagging.start()
    eventually(partial(has_erased, lagging, old))
    assert readable(lagging, new) == new
    assert first.ok("network", "ls", "-q") == lagging.ok("network", "ls", "-q") != ""


def has_erased(host: Host, secrets: set[bytes]) -> bool:
    return not readable(host, secrets)
