"""Autolock: a restarted manager has no usable secret until an operator unlocks it."""

import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
from tests.e2e.cli import Result
from tests.e2e.sites import Host, Site, eventually, new_site
from tests.e2e.swarm_secrets import (
    from_stdin,
    identity_of,
    secrets_of_manager,
    secrets_of_state,
    state_of,
)
from tests.unit.searched import words_in

from swarmnet.core.errors import SwarmLocked

LOCKED = (
    "Swarm is encrypted and needs to be unlocked before it can be used. Please use "
    '"swarmnet swarm unlock" to unlock it.'
)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with new_site(tmp_path) as made:
        yield made


def unlock_key_in(printed: str) -> str:
    match = re.search(r"^    (SWMKEY-1-[A-Za-z0-9+/]{43})$", printed, re.MULTILINE)
    assert match is not None, printed
    return match[1]


def unlock(host: Host, key: str) -> Result:
    with patch("sys.stdin", from_stdin(key)):
        return host.swarmnet("swarm", "unlock")


def swarm_state(host: Host) -> str:
    return host.ok("info").split("Swarm:")[1].split()[0]


def locks(host: Host) -> list[str]:
    return sorted(host.ok("node", "ls", "--format", "{{.Lock}}").split())


def restart(host: Host) -> None:
    host.kill()
    host.start()


def network_names(host: Host) -> list[str]:
    return sorted(host.ok("network", "ls", "--format", "{{.Name}}").split())


def test_locked_manager_has_no_plaintext_secret_and_refuses_commands_until_unlocked(
    site: Site, tmp_path: Path
) -> None:
    first = site.host("manager")
    key = unlock_key_in(first.ok("swarm", "init", "--autolock"))
    assert first.ok("swarm", "unlock-key", "-q") == f"{key}\n"
    second = site.joined("manager", first)
    eventually(lambda: locks(first) == ["current"] * 2)
    first.ok("network", "create", "--driver", "overlay", "--opt", "encrypted", "kept")
    eventually(lambda: has_rotated_kek(first, key) and has_rotated_kek(second, key))

    known = secrets_of_state(state_of(first, tmp_path)) | {key.encode()}
    assert len(known) >= 7
    for host in (first, second):
        host.kill()
    for host in (first, second):
        secrets = known | secrets_of_manager(host, key)
        assert words_in(host.folder, secrets) == []
        with pytest.raises(SwarmLocked):
            identity_of(host).load()
    first.start()
    second.start()
    assert words_in(first.folder, known | secrets_of_manager(first, key)) == []

    assert swarm_state(first) == "locked"
    for command in ("network ls", "node ls", "swarm unlock-key", "swarm init", "raft status", "swarm leave"):
        refused = first.swarmnet(*command.split())
        assert (refused.status, refused.err.splitlines()[0]) == (1, f"Error: {LOCKED}"), command
    wrong = "SWMKEY-1-" + "A" * 43
    assert "invalid key provided" in unlock(first, wrong).err
    eventually(lambda: "too many attempts" in unlock(first, wrong).err)  # the limit is one per second
    malformed = unlock(first, "SWMKEY-1-short")
    assert (malformed.status, "invalid unlock key" in malformed.err) == (1, True)
    assert swarm_state(first) == "locked"

    eventually(lambda: unlock(first, key).status == 0)
    assert unlock(second, key).status == 0
    again = unlock(second, key)
    assert (again.status, "swarm is not locked" in again.err) == (1, True)
    eventually(lambda: network_names(first) == network_names(second) == ["kept"])
    log = (first.folder / "log").read_bytes() + (second.folder / "log").read_bytes()
    assert key.encode() not in log


def test_without_autolock_only_key_encryption_key_is_on_disk_in_plaintext(site: Site, tmp_path: Path) -> None:
    """This also shows that the search can find a secret."""
    only = site.host("manager")
    only.ok("swarm", "init")
    known = secrets_of_state(state_of(only, tmp_path))
    secrets = secrets_of_manager(only)
    only.kill()
    kek = identity_of(only).lock.keks()[-1].reveal()
    assert words_in(only.folder, known | secrets) == [("kek", kek)]
    restart(only)
    assert swarm_state(only) == "active"
    refused = only.swarmnet("swarm", "unlock-key")
    assert (refused.status, "no unlock key is set" in refused.err) == (1, True)


def test_autolock_is_enabled_rotated_and_disabled(site: Site) -> None:
    first = site.host("manager")
    first.ok("swarm", "init")
    second, third = (site.joined("manager", first) for _ in range(2))
    managers = (first, second, third)
    before = [kek(each) for each in managers]
    key = unlock_key_in(first.ok("swarm", "update", "--autolock"))
    eventually(lambda: locks(first) == ["current"] * 3)
    for manager, old in zip(managers, before, strict=True):
        eventually(partial(has_rotated_kek, manager, key))
        assert identity_of(manager, key).lock.keks()[-1].reveal() != old

    third.kill()
    newer = unlock_key_in(second.ok("swarm", "unlock-key", "--rotate"))
    assert newer != key
    eventually(lambda: locks(first) == ["behind", "current", "current"])
    assert "Not updated yet: " in first.ok("swarm", "unlock-key")
    third.start()
    assert swarm_state(third) == "locked"
    assert unlock(third, newer).status == 1
    eventually(lambda: unlock(third, key).status == 0)
    eventually(lambda: locks(first) == ["current"] * 3)
    restart(third)
    assert unlock(third, key).status == 1
    eventually(lambda: unlock(third, newer).status == 0)

    first.ok("swarm", "update", "--autolock=false")
    eventually(lambda: locks(second) == ["current"] * 3)
    for manager in (first, second, third):
        restart(manager)
        assert swarm_state(manager) == "active"
    eventually(lambda: network_names(third) == [])
    assert third.swarmnet("swarm", "unlock-key", "--rotate").status == 1


def has_rotated_kek(host: Host, key: str) -> bool:
    """Report whether the manager has finished rotating its key-encryption key and dropped the old one."""
    return len(identity_of(host, key).lock.keks()) == 1


def kek(host: Host) -> bytes:
    return identity_of(host).lock.keks()[-1].reveal()


def test_locked_manager_can_leave_and_locked_swarm_can_be_recovered(site: Site, tmp_path: Path) -> None:
    first = site.host("manager")
    key = unlock_key_in(first.ok("swarm", "init", "--autolock"))
    second = site.joined("manager", first)
    eventually(lambda: locks(first) == ["current"] * 2)
    first.ok("network", "create", "--driver", "overlay", "kept")
    (tmp_path / "passphrase").write_text("a passphrase of tests")
    file, passphrase = str(tmp_path / "swarm.backup"), str(tmp_path / "passphrase")
    first.ok("swarm", "backup", file, "--passphrase-file", passphrase)

    restart(second)
    assert second.ok("swarm", "leave", "--force") == "Node left the swarm.\n"
    assert swarm_state(second) == "inactive"
    assert {each.name for each in (second.folder / "state").iterdir()} == {"lock", "release.json"}
    eventually(lambda: first.swarmnet("swarm", "init", "--force-new-cluster").status == 0)
    restart(first)
    assert unlock(first, key).status == 0
    eventually(lambda: network_names(first) == ["kept"])

    first.kill()
    second.ok("swarm", "restore", file, "--passphrase-file", passphrase)
    assert unlock_key_in(second.ok("swarm", "unlock-key")) == key
    restart(second)
    assert swarm_state(second) == "locked"
    assert unlock(second, key).status == 0
    eventually(lambda: network_names(second) == ["kept"])
