"""The ledger of used keys, and the network reports sent to managers."""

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

DESIRED = desired(network(phase="prepared"))
NET = DESIRED.networks[0].id
WANTED = layout(DESIRED, 1500)
OUTBOUND = [sa for sa in WANTED.sas.values() if sa.outbound]
INBOUND = [sa for sa in WANTED.sas.values() if not sa.outbound]


def reported(actual: Layout) -> NetworkReport:
    return report(DESIRED, WANTED, actual, {}, frozenset())[NET]


def begins(path: Path, *sas: Sa) -> list[int]:
    """Reopen the ledger, as after a restart, and return the starting sequence number of each SA."""
    numbers = Ledger(path).begin(sas)
    return [numbers[sa.fingerprint] for sa in sas]


def test_new_key_starts_at_zero(tmp_path: Path) -> None:
    path = tmp_path / "state" / "ledger.json"
    assert begins(path, *OUTBOUND, *INBOUND) == [0] * 8
    assert not any(Ledger(path).lost(sa) for sa in WANTED.sas.values())


def test_deleted_sa_resumes_after_its_last_sequence_number(tmp_path: Path) -> None:
    """An outbound SA gets a margin for packets sent after its counter was read. An inbound one needs none."""
    path = tmp_path / "ledger.json"
    begins(path, OUTBOUND[0], INBOUND[0])
    Ledger(path).end({OUTBOUND[0].fingerprint: Count(sent=7), INBOUND[0].fingerprint: Count(received=5)})
    assert begins(path, OUTBOUND[0], INBOUND[0]) == [7 + (1 << 20), 5]
    assert not Ledger(path).lost(OUTBOUND[0])


def test_vanished_sa_restarts_at_a_random_high_number_and_its_key_is_lost(tmp_path: Path) -> None:
    """An SA vanishes without a final count after a reboot or a flush."""
    path = tmp_path / "ledger.json"
    began = [begins(path, OUTBOUND[0])[0] for _ in range(4)]
    assert began[0] == 0
    assert all(1 << 62 <= each < 1 << 63 for each in began[1:])
    assert len({each >> 40 for each in began}) == 4
    assert [Ledger(path).lost(sa) for sa in OUTBOUND] == [True, False, False, False]
    begins(path, INBOUND[0])
    assert begins(path, INBOUND[0]) == [0]  # an inbound SA sends nothing, so it can reuse no nonce
    assert Ledger(path).lost(INBOUND[0])
    Ledger(path).end({OUTBOUND[0].fingerprint: Count(sent=began[-1] + 1)})
    assert begins(path, OUTBOUND[0]) == [began[-1] + 1 + (1 << 20)]
    assert Ledger(path).lost(OUTBOUND[0])


def test_ledger_from_backup_reuses_no_number_and_requests_new_keys(tmp_path: Path) -> None:
    """The backup may predate the epoch, and then has no record of its keys."""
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
    """The result of `begin`, and the file's directory entry, are on disk before the SA is installed."""
    disk = tmp_path / "disk"
    disk.mkdir()
    power = Power(disk, monkeypatch)
    # otherwise the recovered files would count as a copy
    monkeypatch.setattr(libc, "birth", lambda _path: "")
    began = []
    for _ in range(3):
        began += begins(disk / "datapath" / "ledger.json", OUTBOUND[0])
        power.cut()
    assert len({each >> 40 for each in began}) == 3


def test_disk_restored_repeatedly_reuses_no_number(tmp_path: Path) -> None:
    """The whole disk is restored, so nothing on it reveals the rollback."""
    path = tmp_path / "ledger.json"
    begins(path, OUTBOUND[0])
    snapshot, began = path.read_bytes(), []
    for _ in range(3):
        path.write_bytes(snapshot)
        began += begins(path, OUTBOUND[0])
    assert len({each >> 40 for each in began}) == 3


def test_rollback_notice_distrusts_all_current_keys(tmp_path: Path) -> None:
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
        assert min(begun.values()) >= 1 << 62, "inbound SAs must reject replays too"
        assert all(map(again.lost, OUTBOUND))
    later = replace(OUTBOUND[0], epoch=OUTBOUND[0].epoch + 16, fingerprint="later")
    assert restored.begin([later]) == {later.fingerprint: 0}


def test_restart_during_rotation_after_rollback_trusts_newer_keys(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    ledger = Ledger(path)
    assert ledger.handle_rollback(7)
    ledger.begin(OUTBOUND)
    again = Ledger(path)
    again.forget({NET: frozenset({1, 2})})
    later = replace(OUTBOUND[0], epoch=3, fingerprint="later")
    assert again.begin([later]) == {"later": 0}
    assert not again.lost(later)


def test_absent_network_stays_distrusted_without_affecting_others(tmp_path: Path) -> None:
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
        inbound = replace(INBOUND[0], scope="gone", fingerprint="inbound")
        assert min(instance.begin([back, inbound]).values()) >= 1 << 62


def test_number_grows_with_each_saved_change(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    ledger = Ledger(path)
    numbers = [ledger.number]
    for sa in OUTBOUND:
        ledger.begin([sa])
        numbers.append(ledger.number)
        assert Ledger(path).number == ledger.number
    assert numbers == sorted(set(numbers))


def test_key_is_lost_beyond_32_bit_sequence_numbers(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    begins(path, OUTBOUND[0])
    Ledger(path).end({OUTBOUND[0].fingerprint: Count(sent=1 << 32)})
    begins(path, OUTBOUND[0])
    assert Ledger(path).lost(OUTBOUND[0])


def test_unknown_sa_is_not_recorded(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    Ledger(path).end({"unknown": Count(sent=1)})
    assert not path.exists()


def test_old_epochs_are_dropped_but_absent_networks_are_kept(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path / "ledger.json")
    for _ in range(2):
        ledger.begin(OUTBOUND)
    ledger.forget({"another": frozenset({9})})
    assert all(ledger.lost(sa) for sa in OUTBOUND)
    ledger.forget({NET: frozenset({2})})
    reopened = Ledger(tmp_path / "ledger.json")
    assert {sa.epoch: reopened.lost(sa) for sa in OUTBOUND} == {1: False, 2: True}


@pytest.mark.parametrize("network", ["each time another", "the same"])
def test_ended_keys_are_evicted_and_restart_at_a_high_number(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, network: str
) -> None:
    monkeypatch.setattr(ledger_module, "_MAX_ENDED_KEYS", 20)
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


def test_file_holds_no_key_and_is_private(tmp_path: Path) -> None:
    path = tmp_path / "ledger.json"
    Ledger(path).begin(OUTBOUND)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    for sa in OUTBOUND:
        assert sa.key is not None
        assert sa.key.reveal().hex() not in path.read_text()


def test_damaged_ledger_is_reported_and_not_overwritten(tmp_path: Path) -> None:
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


def test_report_of_a_fully_installed_network() -> None:
    assert reported(WANTED) == NetworkReport((1, 2), 1)


def test_an_epoch_that_lacks_one_sa_is_not_installed() -> None:
    for missing in WANTED.sas.values():
        kept = {id_: sa for id_, sa in WANTED.sas.items() if sa != missing}
        network_report = reported(replace(WANTED, sas=kept))
        assert network_report.installed == tuple(number for number in (1, 2) if number != missing.epoch)


def test_sa_with_another_key_is_not_installed() -> None:
    forged = {id_: replace(sa, fingerprint="") for id_, sa in WANTED.sas.items()}
    assert reported(replace(WANTED, sas=forged)) == NetworkReport((), 0)


def test_sending_epoch_requires_all_policies_to_agree() -> None:
    switched = layout(desired(network(phase="switched")), 1500).policies
    assert reported(replace(WANTED, policies=switched)).sending == 2
    one = next(policy for policy in switched.values() if not policy.guard)
    assert reported(replace(WANTED, policies=WANTED.policies | {one.id: one})).sending == 0


def test_without_a_guard_or_the_device_nothing_is_installed() -> None:
    for guard in [policy for policy in WANTED.policies.values() if policy.guard]:
        kept = {id_: policy for id_, policy in WANTED.policies.items() if policy != guard}
        assert reported(replace(WANTED, policies=kept)) == NetworkReport((), 0)
    assert reported(replace(WANTED, networks={})) == NetworkReport((), 0)


def test_network_without_peers_acknowledges_all_epochs() -> None:
    state = desired(network(peers=(), phase="switched"))
    wanted = layout(state, 1500)
    assert report(state, wanted, wanted, {}, frozenset())[NET] == NetworkReport((1, 2), 2)


def test_report_includes_failures_and_exhaustion() -> None:
    reports = report(DESIRED, WANTED, WANTED, {f"sn-{NET[:12]}": "no room"}, frozenset({NET}))
    assert reports[NET] == NetworkReport((1, 2), 1, error="no room", exhausted=True)
