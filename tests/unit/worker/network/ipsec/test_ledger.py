"""The ledger of used keys, and the network reports sent to managers."""

import errno
import json
import stat
from dataclasses import replace
from pathlib import Path

import pytest
from structlog.testing import capture_logs
from tests.support.power import Power
from tests.unit.datapath_cases import desired, network

from swarmnet.core.network.datapath.layout import Layout, layout
from swarmnet.core.network.datapath.xfrm import KeySource, Sa, fingerprint
from swarmnet.core.network.keys.derivation import EpochSecret
from swarmnet.core.network.keys.epochs import Epoch, Epochs, Role
from swarmnet.core.secret import SecretBytes
from swarmnet.worker.network.ipsec import ledger as ledger_module
from swarmnet.worker.network.ipsec.ledger import HIDDEN, Count, Ledger
from swarmnet.worker.network.keys.pair_key_file import PairKeyFile
from swarmnet.worker.network.report import NetworkReport, report

DESIRED = desired(network(phase="prepared"))
NET = DESIRED.networks[0].id
WANTED = layout(DESIRED, 1500)
OUTBOUND = [sa for sa in WANTED.sas.values() if sa.outbound]
INBOUND = [sa for sa in WANTED.sas.values() if not sa.outbound]


def reported(actual: Layout) -> NetworkReport:
    return report(DESIRED, WANTED, actual, {}, frozenset())[NET]


class Node:
    """A worker's directories. Each call opens the ledger again, as after a restart."""

    def __init__(self, folder: Path) -> None:
        self.run, self.state = folder / "run/worker", folder / "state"
        self.file = self.run / "ledger.json"

    def ledger(self) -> Ledger:
        return Ledger(self.run, self.state)

    def begins(self, *sas: Sa) -> list[int]:
        return list(self.ledger().begin(sas).values())

    def follow(self, *roles: tuple[int, Role]) -> None:
        live = (Epoch(EpochSecret(NET, number, SecretBytes(bytes(32))), role) for number, role in roles)
        self.ledger().follow([Epochs(NET, tuple(live))])

    def trusts(self, epoch: int, source: KeySource, scope: str = NET) -> bool:
        name = f"{scope} {epoch} {source}"
        sa = replace(OUTBOUND[0], scope=scope, epoch=epoch, key_source=source, fingerprint=name)
        (begin,) = self.begins(sa)
        assert (begin >= 1 << 62) == self.ledger().lost(sa) == (begin != 0)
        return begin == 0

    def boot_key(self) -> bytes:
        return PairKeyFile(self.run, self.state).load().public


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def fill(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = ledger_module.replace_file

    def unless_full(path: Path, data: bytes, **options: bool) -> None:
        if path.is_relative_to(folder):
            raise OSError(errno.ENOSPC, "full")
        write(path, data, **options)

    monkeypatch.setattr(ledger_module, "replace_file", unless_full)


def test_new_key_starts_at_zero(node: Node) -> None:
    assert node.begins(*OUTBOUND, *INBOUND) == [0] * 8
    assert not any(map(node.ledger().lost, WANTED.sas.values()))


def test_deleted_sa_resumes_after_its_last_sequence_number(node: Node) -> None:
    """An outbound SA gets a margin for packets sent after its counter was read. An inbound one needs none."""
    node.begins(OUTBOUND[0], INBOUND[0])
    node.ledger().end({OUTBOUND[0].fingerprint: Count(sent=7), INBOUND[0].fingerprint: Count(received=5)})
    assert node.begins(OUTBOUND[0], INBOUND[0]) == [7 + (1 << 20), 5]
    assert not node.ledger().lost(OUTBOUND[0])


@pytest.mark.parametrize("sa", [OUTBOUND[0], INBOUND[0]], ids=["outbound", "inbound"])
def test_vanished_sa_restarts_at_a_random_high_number_and_its_key_is_lost(node: Node, sa: Sa) -> None:
    began = [node.begins(sa)[0] for _ in range(4)]
    assert began[0] == 0
    assert all(1 << 62 <= each < 1 << 63 for each in began[1:])
    assert len({each >> 32 for each in began}) == 4
    assert [each for each in WANTED.sas.values() if node.ledger().lost(each)] == [sa]


def test_after_a_power_cut_shared_keys_are_lost_until_an_epoch_is_seen_arriving(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.state.mkdir()
    power = Power(node.state, monkeypatch)
    assert node.trusts(1, KeySource.SHARED)
    power.cut()
    monkeypatch.setattr(ledger_module, "boot_id", lambda: b"another")
    assert node.trusts(1, KeySource.BOOT_KEY)
    node.follow((1, Role.CURRENT), (2, Role.NEXT))  # possibly from an outdated cache
    node.follow((3, Role.CURRENT))
    node.follow((3, Role.CURRENT), (4, Role.NEXT))
    assert [node.trusts(epoch, KeySource.SHARED) for epoch in range(1, 6)] == [False] * 3 + [True] * 2


@pytest.mark.parametrize("damage", [Path.unlink, lambda file: file.write_text("[")])
def test_pair_keys_end_with_the_ledger(node: Node, damage) -> None:
    key = node.boot_key()
    node.begins(*OUTBOUND)
    assert node.boot_key() == key
    damage(node.file)
    assert node.boot_key() != key


def test_full_run_directory_stops_nothing_but_a_restart_replaces_the_keys(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    key, ledger = node.boot_key(), node.ledger()
    fill(node.run, monkeypatch)
    assert set(ledger.begin(OUTBOUND).values()) == {0}
    assert node.boot_key() != key


def test_state_disk_that_was_never_writable_refuses_only_shared_keys(node: Node) -> None:
    with pytest.MonkeyPatch.context() as patch:
        fill(node.state, patch)
        assert node.trusts(1, KeySource.BOOT_KEY)
        with pytest.raises(OSError, match="full"):
            node.trusts(1, KeySource.SHARED)
    assert node.trusts(1, KeySource.SHARED)


def test_rollback_loses_every_key_that_can_have_been_used_since_the_snapshot(node: Node) -> None:
    node.follow((1, Role.CURRENT))
    number = node.ledger().number + 5
    assert node.ledger().handle_rollback(number)
    assert not node.ledger().handle_rollback(number)
    node.follow((1, Role.CURRENT))
    node.follow((2, Role.CURRENT))  # its pair key is the spare, which the snapshot holds
    node.follow((2, Role.CURRENT), (3, Role.NEXT))
    assert [node.trusts(epoch, KeySource.EPOCH_PAIR_KEY) for epoch in (1, 2, 3)] == [False, False, True]
    assert [node.trusts(1, source, "joined later") for source in KeySource] == [False, False, True]


@pytest.mark.parametrize("source", KeySource)
def test_flush_loses_every_key_that_a_restored_host_may_have_used(node: Node, source: KeySource) -> None:
    node.follow((1, Role.CURRENT))
    node.follow((1, Role.CURRENT), (2, Role.NEXT))
    node.begins(OUTBOUND[0], INBOUND[0])
    node.ledger().end({INBOUND[0].fingerprint: Count(received=5)})  # it may have counted on since
    node.ledger().detect_flush([])
    assert min(node.begins(OUTBOUND[0], INBOUND[0])) >= 1 << 62
    node.follow((3, Role.CURRENT))
    assert not node.trusts(3, source)


def test_first_rotation_after_a_flush_ends_the_loss(node: Node) -> None:
    node.follow((1, Role.CURRENT))
    node.begins(OUTBOUND[0])
    node.ledger().detect_flush([])
    node.follow((1, Role.CURRENT), (2, Role.NEXT))
    node.ledger().detect_flush([])  # the same flush
    assert node.trusts(2, KeySource.SHARED)


def test_one_missing_sa_is_no_flush(node: Node) -> None:
    node.begins(OUTBOUND[0], INBOUND[0])
    node.ledger().detect_flush([INBOUND[0]])
    assert not node.ledger().lost(INBOUND[0])
    assert node.trusts(1, KeySource.SHARED)


def hidden(*sas: Sa) -> list[Sa]:
    """Return the SAs as a kernel in lockdown lists them."""
    return [replace(sa, fingerprint=fingerprint(bytes(36))) for sa in sas]


def test_hidden_keys_are_recognised_only_by_their_records(node: Node) -> None:
    node.begins(OUTBOUND[0])
    found = node.ledger().recognise(hidden(OUTBOUND[0], INBOUND[0]))
    assert found == [OUTBOUND[0], *hidden(INBOUND[0])]


def test_keys_that_were_visible_are_recognised_after_a_lockdown(node: Node) -> None:
    assert node.ledger().recognise(OUTBOUND) == OUTBOUND
    assert node.ledger().recognise(hidden(*OUTBOUND)) == OUTBOUND


@pytest.mark.parametrize("former", ["known", HIDDEN])
def test_replaced_sa_has_its_former_key_until_the_kernel_confirms(node: Node, former: str) -> None:
    old, new = replace(OUTBOUND[0], fingerprint=former), OUTBOUND[0]
    node.ledger().recognise([old])
    node.begins(new)
    assert node.ledger().recognise(hidden(new)) == [old]
    node.ledger().confirm([new])
    assert node.ledger().recognise(hidden(new)) == [new]


def test_ledger_of_0_8_0_keeps_its_counts(node: Node) -> None:
    node.begins(INBOUND[0])
    node.ledger().end({INBOUND[0].fingerprint: Count(received=5)})
    node.file.write_text(json.dumps(json.loads(node.file.read_text())[:5]))
    assert node.begins(INBOUND[0]) == [5]


def test_hidden_keys_of_0_8_0_are_lost_until_the_next_rotation(node: Node) -> None:
    node.follow((1, Role.CURRENT))
    node.begins(OUTBOUND[0], INBOUND[0])
    node.file.write_text(json.dumps(json.loads(node.file.read_text())[:5]))
    node.ledger().detect_flush(node.ledger().recognise(hidden(OUTBOUND[0], INBOUND[0])))
    assert min(node.begins(OUTBOUND[0], INBOUND[0])) >= 1 << 62
    node.ledger().confirm([OUTBOUND[0], INBOUND[0]])
    node.follow((1, Role.CURRENT), (2, Role.NEXT))
    node.ledger().detect_flush(node.ledger().recognise(hidden(OUTBOUND[0], INBOUND[0])))
    assert node.trusts(2, KeySource.SHARED)


def test_number_grows_with_each_saved_change(node: Node) -> None:
    before = node.ledger().number
    node.begins(OUTBOUND[0])
    assert node.ledger().number == before + 1


@pytest.mark.parametrize("begin", [(1 << 32) - 1, 1 << 32, (1 << 33) + 5])
@pytest.mark.parametrize("sa", [OUTBOUND[0], INBOUND[0]], ids=["outbound", "inbound"])
def test_key_counts_on_but_is_lost_beyond_32_bit_sequence_numbers(node: Node, sa: Sa, begin: int) -> None:
    """No number is used twice. Nonces need no jump, because each SA has its own IV salt."""
    node.begins(sa)
    count = Count(sent=begin - (1 << 20)) if sa.outbound else Count(received=begin)
    node.ledger().end({sa.fingerprint: count})
    assert node.begins(sa) == [begin]
    assert node.ledger().lost(sa) == (begin >= 1 << 32)


def test_old_epochs_are_dropped_but_absent_networks_are_kept(node: Node) -> None:
    absent = replace(OUTBOUND[0], scope="absent", fingerprint="absent")
    node.begins(*OUTBOUND, absent)
    node.follow((2, Role.CURRENT))
    assert {sa.epoch: node.ledger().knows([sa]) for sa in OUTBOUND} == {1: False, 2: True}
    assert node.ledger().knows([absent])


def test_ended_keys_are_bounded_and_then_lost(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger_module, "_MAX_ENDED_KEYS", 20)
    sas = [replace(OUTBOUND[0], fingerprint=f"key {n}") for n in range(21)]
    node.begins(OUTBOUND[0], *sas)
    node.ledger().end({sa.fingerprint: Count(sent=7) for sa in sas[1:]})
    assert node.ledger().knows(sas[1:])
    node.ledger().end({sas[0].fingerprint: Count(sent=7)})
    assert not node.ledger().knows(sas)
    assert node.begins(sas[0])[0] >= 1 << 62
    assert not node.ledger().lost(OUTBOUND[0])


@pytest.mark.parametrize("is_full", [False, True])
def test_keys_that_an_old_ledger_may_have_counted_are_lost(node: Node, monkeypatch, is_full: bool) -> None:
    """The host has not rebooted, so the run directory still has the boot key of the earlier release."""
    used = node.boot_key()
    (folder := node.state / "datapath").mkdir(parents=True)
    (folder / "ledger.json").write_text(json.dumps({NET: {1: {OUTBOUND[0].fingerprint: [0, True, False]}}}))
    (folder / "home").touch()
    if is_full:
        fill(node.state, monkeypatch)
    new = node.boot_key()
    assert new != used
    assert not node.trusts(1, KeySource.SHARED)
    assert node.trusts(1, KeySource.BOOT_KEY)
    assert node.boot_key() == new
    assert [each.name for each in folder.iterdir()] == ["used"]
    node.file.unlink()
    assert not node.trusts(2, KeySource.SHARED)


def test_new_sa_keeps_the_records_of_the_others(node: Node) -> None:
    node.begins(*INBOUND[:2])
    node.ledger().end({INBOUND[0].fingerprint: Count(received=5)})
    node.begins(INBOUND[2])
    assert [node.ledger().began(sa) for sa in INBOUND] == [None, 0, 0, None]
    assert node.begins(INBOUND[0]) == [5]


def test_key_is_refused_if_neither_directory_can_record_its_use(node: Node, monkeypatch) -> None:
    fill(node.state, monkeypatch)
    ledger, sa = node.ledger(), replace(OUTBOUND[0], key_source=KeySource.BOOT_KEY)
    fill(node.run, monkeypatch)
    with pytest.raises(OSError, match="full"):
        ledger.begin([sa])
    assert not ledger.knows([sa])


def test_ledger_counts_as_missing_only_after_the_node_had_one(node: Node) -> None:
    assert not ledger_module.is_missing(node.run, node.state)
    ledger = node.ledger()
    node.file.unlink()
    assert ledger_module.is_missing(node.run, node.state)
    ledger.erase()
    assert not ledger_module.is_missing(node.run, node.state)
    ledger.begin(OUTBOUND)
    node.file.unlink()
    assert ledger_module.is_missing(node.run, node.state)


def test_each_period_with_a_full_run_directory_is_logged_once(node: Node, monkeypatch) -> None:
    with capture_logs() as logs:
        fill(node.run, monkeypatch)
        ledger = node.ledger()
        ledger.begin([OUTBOUND[0]])
        monkeypatch.undo()
        ledger.begin([OUTBOUND[1]])
        fill(node.run, monkeypatch)
        ledger.begin([OUTBOUND[2]])
    assert len(logs) == 2


def test_doubt_about_a_network_outlasts_changes_of_other_networks(node: Node, monkeypatch) -> None:
    node.begins(replace(OUTBOUND[0], scope="absent"))
    node.ledger().detect_flush([])
    node.follow((1, Role.CURRENT))
    monkeypatch.setattr(ledger_module, "_MAX_ENDED_KEYS", 0)
    node.begins(INBOUND[0])
    node.ledger().end({INBOUND[0].fingerprint: Count()})
    assert not node.trusts(1, KeySource.EPOCH_PAIR_KEY, "absent")


@pytest.mark.parametrize("kept_by", ["assignment", "used key", ""])
def test_fresh_epochs_are_remembered_while_their_network_matters(node: Node, kept_by: str) -> None:
    node.ledger()
    node.file.unlink()
    node.follow((1, Role.CURRENT))
    node.follow((1, Role.CURRENT), (2, Role.NEXT))
    node.follow((2, Role.CURRENT), (3, Role.NEXT))
    if kept_by == "used key":
        node.begins(OUTBOUND[0])
    assigned = [network(phase="retired").epochs] if kept_by == "assignment" else []
    node.ledger().follow([network(2).epochs, *assigned])
    assert node.trusts(2, KeySource.SHARED) == bool(kept_by)


def test_repeated_assignment_changes_nothing(node: Node) -> None:
    """Its next epoch may come from a saved assignment, however often it is seen."""
    node.follow((1, Role.CURRENT), (2, Role.NEXT))
    before = node.file.read_text()
    node.follow((1, Role.CURRENT), (2, Role.NEXT))
    assert node.file.read_text() == before


def test_file_holds_no_key_and_is_private(node: Node) -> None:
    node.begins(*OUTBOUND)
    assert stat.S_IMODE(node.file.stat().st_mode) == 0o600
    for sa in OUTBOUND:
        assert sa.key is not None
        assert sa.key.reveal().hex() not in node.file.read_text()


def test_erase_leaves_nothing(node: Node, tmp_path: Path) -> None:
    node.begins(*OUTBOUND)
    node.ledger().erase()
    assert [each for each in tmp_path.rglob("*") if each.is_file()] == []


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
