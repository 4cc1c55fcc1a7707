"""What a worker remembers and reports of its storage, and what the managers make of a report."""

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.orchestrator.slots.volumes import records
from swarmnet.core.orchestrator.slots.volumes.records import Key, Started
from swarmnet.core.orchestrator.slots.volumes.reports import Reports
from swarmnet.core.orchestrator.storage import location_of

OWN, SHARED = types.STORAGE_OWN, types.STORAGE_SHARED
DATA = types.Mount(source="data")
BIND = types.Mount(type=types.MOUNT_TYPE_BIND, source="/srv")
BOUND = types.Mount(source="data", volume_options={"o": "bind", "device": "/srv"})
EMPTY = types.VolumeReport()
KIB = 1024


def task(name, slot=1, mount=DATA, **spec):
    spec |= {"name": name, "mounts": [mount]}
    return types.Task(meta={"id": "t"}, service_id=name, slot=slot, spec=spec)


def scan(known, *tasks, storage=OWN):
    return records.updated(known, [Key("data", False)], [Started(e, False, {0: storage}) for e in tasks])


def users(report):
    return [f"{each.service}.{each.slot}" for each in report.copies[0].users]


def record(name="data", stateful=False, **fields):
    return types.VolumeCopy(name=name, **{"users": [{"service": "db", "stateful": stateful}]} | fields)


def test_lowest_running_slot_stands_for_a_service_that_is_not_stateful():
    first = scan(EMPTY, task("web", 3), task("web", 2), task("web", 4))
    assert users(first) == ["web.2"]
    assert users(scan(first, task("web", 3))) == ["web.3"]


def test_stopped_writers_are_remembered_until_a_new_service_writes():
    db1, db2 = (task("db", slot, stateful=True) for slot in (1, 2))
    known = scan(EMPTY, task("cron"), db2, db1)
    assert users(known) == users(scan(known, db2)) == ["db.1", "db.2", "cron.1"]
    assert users(scan(known, task("cron"), db2)) == ["db.1", "db.2", "cron.1"]
    assert users(scan(known, task("new"))) == ["new.1"]


def test_copy_remembers_sixteen_slots_and_stateful_ones_first():
    replicas = (task("db", slot, stateful=True) for slot in range(20, 0, -1))
    assert users(scan(EMPTY, task("cron"), *replicas)) == [f"db.{slot}" for slot in range(1, 17)]


def test_task_without_a_service_is_no_user():
    assert users(scan(EMPTY, task(""))) == []


def test_record_of_a_mount_outlives_its_task_and_is_not_doubled():
    known = scan(EMPTY, writer := task("db", mount=BOUND))
    expected = types.VolumeCopy(name=location_of(BOUND), users=[{"service": "db", "slot": 1}], storage=OWN)
    assert list(known.mounts) == list(scan(known).mounts) == list(scan(known, writer).mounts) == [expected]


def test_worker_remembers_32_vanished_volumes_and_idle_mounts_and_stateful_ones_first():
    many = [*(record(f"v{n}") for n in range(40)), record("db", stateful=True)]
    after = scan(types.VolumeReport(copies=many, mounts=many))
    for kept in after.missing, after.mounts:
        assert (len(kept), kept[0].name) == (32, "db")


@pytest.mark.parametrize(
    ("spec", "storage", "is_reported"),
    [
        ({"stateful": True, "mount": BIND}, OWN, True),
        ({"stateful": True}, SHARED, True),
        ({"stateful": True}, OWN, False),
        ({"mount": BIND, "replicas": 1}, OWN, True),
        ({"mount": BIND, "replicas": 2}, OWN, False),
        ({"mount": BIND, "replicas": 1, "stateful": False}, OWN, False),
        ({"stateful": True, "mount": BIND, "mode": types.SERVICE_MODE_REPLICATED_JOB}, OWN, False),
    ],
)
def test_only_a_protected_writer_of_more_than_plain_volumes_is_reported(spec, storage, is_reported):
    locations = [location_of(spec.get("mount", DATA))]
    expected = types.RunningSlot(task_id="t", service_id="db", slot=2, locations=locations)
    found = records.running_slot(task("db", 2, **spec), types.VolumeReport(copies=[record(storage=storage)]))
    assert found == (expected if is_reported else None)


def crowded(**counts):
    """Return records with so many entries in each list, of which only the last is a stateful service's."""
    running = [{"task_id": f"task{n:020}"} for n in range(counts.pop("running", 0))]
    lists = {
        name: [record(f"v{n:020}", stateful=n == count - 1) for n in range(count)]
        for name, count in counts.items()
    }
    return records.with_running(types.VolumeReport(**lists), running)


def test_small_report_is_complete():
    report = records.report(crowded(copies=1, missing=1, mounts=1, running=1))
    assert [len(e) for e in (report.copies, report.missing, report.mounts, report.running)] == [1, 1, 1, 1]
    assert not report.omitted


@pytest.mark.parametrize(("name", "limit"), [("copies", 24 * KIB), ("mounts", 12 * KIB)])
def test_full_list_keeps_stateful_records_within_its_limit(name, limit):
    report = records.report(crowded(**{name: 1000}))
    assert 0.96 * limit < report.ByteSize() <= limit
    assert getattr(report, name)[0].users[0].stateful


def test_other_lists_share_one_limit_and_leave_the_copies_theirs():
    report = records.report(crowded(copies=1000, missing=100, mounts=1000, running=100))
    assert (len(report.running), len(report.missing)) == (100, 100)
    assert 23 * KIB < types.VolumeReport(copies=report.copies).ByteSize() <= 24 * KIB
    report.ClearField("copies")
    assert 11 * KIB < report.ByteSize() <= 12 * KIB


def test_copies_get_half_of_the_room_that_the_other_lists_leave():
    report = records.report(crowded(copies=1000, mounts=1000), 20 * KIB)
    assert 3.8 * KIB < types.VolumeReport(copies=report.copies).ByteSize() < 4.3 * KIB


def test_report_counts_the_copies_and_running_slots_that_do_not_fit():
    report = records.report(crowded(copies=1000, running=1000))
    assert 0 < len(report.running) < 1000
    assert report.omitted == 2000 - len(report.copies) - len(report.running)


def reported(**nodes):
    reports = Reports()
    for node_id, fields in nodes.items():
        reports.replace(node_id, EMPTY, types.VolumeReport(**fields))
    return reports


@pytest.mark.parametrize(("omitted", "removed"), [(0, {"data"}), (1, set())])
def test_volume_counts_as_removed_only_if_the_report_is_complete(omitted, removed):
    reports = reported(w1={"copies": (before := [record(), record("kept")])})
    after = types.VolumeReport(copies=before[1:], omitted=omitted)
    assert reports.replace("w1", types.VolumeReport(copies=before), after) == removed
    assert not reports.copies.of("data")


@pytest.mark.parametrize(
    ("name", "writers", "is_valid"), [("v" * 255, 16, True), ("v" * 256, 1, False), ("v", 17, False)]
)
def test_record_beyond_the_limits_is_ignored(name, writers, is_valid):
    reports = reported(w1={"copies": [record(name, users=[{"service": "db"}] * writers)]})
    assert bool(reports.copies.on(name, "w1")) == is_valid


@pytest.mark.parametrize(
    ("here", "elsewhere", "is_own"),
    [
        ({}, [], True),
        ({}, [record(storage=SHARED)], False),
        ({}, [record(storage=SHARED), record(storage=OWN, docker=True)], True),
        ({"copies": [record()]}, [record(storage=SHARED)], True),
        ({"copies": [record(bound=True)]}, [record(storage=SHARED, bound=True)], False),
        ({"missing": [record()]}, [record(storage=SHARED)], True),
    ],
)
def test_other_nodes_say_what_a_volume_is_until_its_own_node_has(here, elsewhere, is_own):
    assert reported(w1=here, w2={"copies": elsewhere}).holds_slots("data", "w1") == is_own
