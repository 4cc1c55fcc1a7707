"""The ledger of used keys, and the reports that managers get."""

from __future__ import annotations

import shutil
import stat
from dataclasses import replace
from pathlib import Path

import pytest
from tests.power import Power
from tests.unit.datapath_cases import desired, network

from swarmnet.core.errors import Internal
from swarmnet.core.network.datapath.layout import Layout, layout
from swarmnet.core.network.datapath.xfrm import Sa
from swarmnet.host.system import libc
from swarmnet.worker.network.datapath.report import NetworkReport, report
from swarmnet.worker.network.ipsec import ledger as ledger_module
from swarmnet.worker.network.ipsec.ledger import Count, Ledger

WISH = desired(network(phase="prepared"))
NET = WISH.networks[0].id
WANTED = layout(WISH, 1500)
OUTBOUND = [sa for sa in WANTED.sas.values() if sa.outbound]
INBOUND = [sa for sa in WANTED.sas.values() if not sa.outbound]


def reported(actual: Layout) -> NetworkReport:
    return report(WISH, WANTED, actual, {}, frozenset())[NET]


def begins(path: Path, *sas: Sa) -> list[int]:
    """Of a ledger that was read anew, as after a restart."""
    numbers = Ledger(path).begin(sas)
    return [numbers[sa.fingerprint] for sa in sas]


def test_a_key_begins_at_0_once(tmp_path: Path) -> None:
    path = tmp_path / "state" / "ledger.json"
    assert begins(path, *OUTBOUND, *INBOUND) == [0] * 8
    assert not any(Ledger(path).lost(sa) for sa in WANTED.sas.values())


def test_an_sa_that_was_taken_away_goes_on_where_it_stopped(tmp_path: Path) -> None:
    """Packets may have left after the kernel was asked; none was received after the SA was gone."""
    path = tmp_path / "ledger.json"
    begins(path, OUTBOUND[0], INBOUND[0])
    Ledger(path).end({OUTBOUND[0].fingerprint: Count(sent=7), INBOUND[0].fingerprint: Count(received=5)})
    assert begins(path, OUTBOUND[0], INBOUND[0]) == [7 + (1 << 20), 5]
    assert not Ledger(path).lost(OUTBOUND[0])


def test_an_sa_that_vanished_goes_on_where_none_has_been_and_its_key_is_lost(tmp_path: Path) -> None:
    """Nobody saw how far it had come: the host restarted, or somebody flushed the kernel's tables."""
    path = tmp_path / "ledger.json"
    began = [begins(path, OUTBOUND[0])[0] for _ in range(4)]
    assert began[0] == 0
    assert all(1 << 62 <= each < 1 << 63 for each in began[1:])
    assert len({each >> 40 for each in began}) == 4
    assert [Ledger(path).lost(sa) for sa in OUTBOUND] == [True, False, False, False]
    begins(path, INBOUND[0])
    assert begins(path, INBOUND[0]) == [0]  # what it received is not known, but what it sends is nobody's
    assert Ledger(path).lost(INBOUND[0])
    Ledger(path).end({OUTBOUND[0].fingerprint: Count(sent=began[-1] + 1)})
    assert begins(path, OUTBOUND[0]) == [began[-1] + 1 + (1 << 20)]
    assert Ledger(path).lost(OUTBOUND[0])


def test_a_ledger_from_a_backup_uses_no_number_twice_and_asks_for_new_keys(tmp_path: Path) -> None:
    """It may be older than the epoch: then it knows nothing of the key that was used since."""
    folder, backup = tmp_path / "datapath", tmp_path / "backup"
    begins(folder / "ledger.json", OUTBOUND[0])
    shutil.copytree(folder, backup)
    begins(folder / "ledger.json", *OUTBOUND)
    shutil.rmtree(folder)
    shutil.copytree(backup, folder)
    ledger = Ledger(folder / "ledger.json")
    numbers = ledger.begin([*OUTBOUND, *INBOUND])
    assert min(numbers.values()) >= 1 << 62
    assert all(map(ledger.lost, [*OUTBOUND, *INBOUND]))

    later = replace(OUTBOUND[0], epoch=OUTBOUND[0].epoch + 16, fingerprint="later")
    assert ledger.begin([later]) == {later.fingerprint: 0}
    assert not ledger.lost(later)
    ledger.forget({later.scope: frozenset({later.epoch})})
    assert not Ledger(folder / "ledger.json")._is_copy


def test_no_number_is_sent_twice_after_a_power_cut(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What `begin` said was on disk before the SA was made, the file's name included."""
    disk = tmp_path / "disk"
    disk.mkdir()
    power = Power(disk, monkeypatch)
    monkeypatch.setattr(libc, "birth", lambda _path: "")  # what comes back after the cut is a copy here
    began = []
    for _ in range(3):
        began += begins(disk / "datapath" / "ledger.json", OUTBOUND[0])
        power.cut()
    assert len({each >> 40 for each in began}) == 3


def test_a_disk_that_is_put_back_twice_uses_no_number_twice(tmp_path: Path) -> None:
    """The whole disk, so that nothing on it tells."""
    path = tmp_path / "ledger.json"
    begins(path, OUTBOUND[0])
    snapshot, began = path.read_bytes(), []
    for _ in range(3):
        path.write_bytes(snapshot)
        began += begins(path, OUTBOUND[0])
    assert len({each >> 40 for each in began}) == 3


def test_a_host_that_was_put_back_before_a_key_hears_it_and_doubts_all_that_there_are(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    ledger = Ledger(path)
    ledger.begin([OUTBOUND[0]])
    snapshot = path.read_bytes()
    ledger.begin(OUTBOUND[1:])
    path.write_bytes(snapshot)
    restored = Ledger(path)
    assert restored.number < ledger.number
    assert restored.handle_rollback(ledger.number + 1)
    assert not restored.handle_rollback(ledger.number + 1)
    for again in (restored, Ledger(path)):
        assert again.number > ledger.number
        begun = again.begin([*OUTBOUND, *INBOUND])
        assert min(begun.values()) >= 1 << 62, "what was received before is not received again, either"
        assert all(map(again.lost, OUTBOUND))
    later = replace(OUTBOUND[0], epoch=OUTBOUND[0].epoch + 16, fingerprint="later")
    assert restored.begin([later]) == {later.fingerprint: 0}


def test_a_restart_amid_the_rotation_of_a_host_that_was_put_back_spoils_no_newer_key(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    ledger = Ledger(path)
    assert ledger.handle_rollback(7)
    ledger.begin(OUTBOUND)
    again = Ledger(path)
    again.forget({NET: frozenset({1, 2})})
    later = replace(OUTBOUND[0], epoch=3, fingerprint="later")
    assert again.begin([later]) == {"later": 0}
    assert not again.lost(later)


def test_a_network_that_has_gone_keeps_its_doubt_and_spoils_no_other(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    ledger = Ledger(path)
    assert ledger.handle_rollback(7)
    gone = replace(OUTBOUND[0], scope="gone", fingerprint="gone")
    ledger.begin([*OUTBOUND, gone])
    ledger.forget({NET: frozenset({3})})
    new = replace(OUTBOUND[0], scope="new", fingerprint="new")
    back = replace(gone, fingerprint="another peer's")
    for instance in (ledger, Ledger(path)):
        assert instance.begin([new]) == {"new": 0}
        assert not instance.lost(new)
        instance.end({"new": Count()})
        inbound = replace(INBOUND[0], scope="gone", fingerprint="what it sends")
        assert min(instance.begin([back, inbound]).values()) >= 1 << 62


def test_its_number_grows_with_each_change_and_is_told_only_once_it_is_on_disk(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    ledger = Ledger(path)
    numbers = [ledger.number]
    for sa in OUTBOUND:
        ledger.begin([sa])
        numbers.append(ledger.number)
        assert Ledger(path).number == ledger.number
    assert numbers == sorted(set(numbers))


def test_beyond_32_bits_a_new_receiver_cannot_follow(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    begins(path, OUTBOUND[0])
    Ledger(path).end({OUTBOUND[0].fingerprint: Count(sent=1 << 32)})
    begins(path, OUTBOUND[0])
    assert Ledger(path).lost(OUTBOUND[0])


def test_a_foreign_sa_that_goes_is_not_noted(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    Ledger(path).end({"unknown": Count(sent=1)})
    assert not path.exists()


def test_epochs_that_are_over_are_forgotten_and_absent_networks_are_not(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path / "ledger.json")
    for _ in range(2):
        ledger.begin(OUTBOUND)
    ledger.forget({"another": frozenset({9})})
    assert all(ledger.lost(sa) for sa in OUTBOUND)
    ledger.forget({NET: frozenset({2})})
    reopened = Ledger(tmp_path / "ledger.json")
    assert {sa.epoch: reopened.lost(sa) for sa in OUTBOUND} == {1: False, 2: True}


@pytest.mark.parametrize("network", ["each time another", "the same"])
def test_keys_that_ended_are_not_remembered_for_ever_and_begin_far_out_if_they_come_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, network: str
) -> None:
    monkeypatch.setattr(ledger_module, "_MOST", 20)
    path = tmp_path / "ledger.json"
    stays = replace(OUTBOUND[0], scope="the same", fingerprint="stays")
    Ledger(path).begin([stays])
    sas = [
        replace(OUTBOUND[0], scope=network if network == "the same" else f"net {n}", fingerprint=f"key {n}")
        for n in range(100)
    ]
    for sa in sas:
        ledger = Ledger(path)
        assert not ledger.lost(stays)
        ledger.begin([sa])
        ledger.end({sa.fingerprint: Count(sent=7)})
    assert path.read_text().count("key ") <= 20
    assert "{}" not in path.read_text()
    for ledger in (Ledger(path), Ledger(path)):
        (began,) = ledger.begin([sas[0]]).values()
        assert began >= 1 << 62
        assert ledger.lost(sas[0])
    later = replace(sas[0], epoch=sas[0].epoch + 1, fingerprint="later")
    assert ledger.begin([later]) == {"later": 0}


def test_the_file_holds_no_key_and_is_for_root_alone(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    Ledger(path).begin(OUTBOUND)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    for sa in OUTBOUND:
        assert sa.key is not None
        assert sa.key.reveal().hex() not in path.read_text()


def test_a_damaged_ledger_is_named_and_not_overwritten(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    path.write_text('{"net": [')
    with pytest.raises(Internal, match=str(path)):
        Ledger(path)
    assert path.read_text() == '{"net": ['


def test_erase_leaves_nothing(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path / "ledger.json")
    ledger.begin([*OUTBOUND, *OUTBOUND])
    ledger.erase()
    assert not any(ledger.lost(sa) for sa in OUTBOUND)
    assert list(tmp_path.iterdir()) == []


def test_all_as_wanted_is_reported_so() -> None:
    assert reported(WANTED) == NetworkReport((1, 2), 1)


def test_an_epoch_that_lacks_one_sa_is_not_installed() -> None:
    for missing in WANTED.sas.values():
        kept = {id_: sa for id_, sa in WANTED.sas.items() if sa != missing}
        network_report = reported(replace(WANTED, sas=kept))
        assert network_report.installed == tuple(number for number in (1, 2) if number != missing.epoch)


def test_an_sa_of_another_key_does_not_count() -> None:
    forged = {id_: replace(sa, fingerprint="") for id_, sa in WANTED.sas.items()}
    assert reported(replace(WANTED, sas=forged)) == NetworkReport((), 0)


def test_sending_is_what_every_policy_says_or_nothing() -> None:
    switched = layout(desired(network(phase="switched")), 1500).policies
    assert reported(replace(WANTED, policies=switched)).sending == 2
    one = next(policy for policy in switched.values() if not policy.guard)
    assert reported(replace(WANTED, policies=WANTED.policies | {one.id: one})).sending == 0


def test_without_a_guard_or_the_device_nothing_is_installed() -> None:
    for guard in [policy for policy in WANTED.policies.values() if policy.guard]:
        kept = {id_: policy for id_, policy in WANTED.policies.items() if policy != guard}
        assert reported(replace(WANTED, policies=kept)) == NetworkReport((), 0)
    assert reported(replace(WANTED, networks={})) == NetworkReport((), 0)


def test_a_network_without_peers_acknowledges_what_it_was_given() -> None:
    wish = desired(network(peers=(), phase="switched"))
    wanted = layout(wish, 1500)
    assert report(wish, wanted, wanted, {}, frozenset())[NET] == NetworkReport((1, 2), 2)


def test_failures_and_exhaustion_are_told() -> None:
    reports = report(WISH, WANTED, WANTED, {f"sn-{NET[:12]}": "no room"}, frozenset({NET}))
    assert reports[NET] == NetworkReport((1, 2), 1, error="no room", exhausted=True)
