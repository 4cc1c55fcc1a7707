"""Tests of `swarmnet stats`: reading /proc on workers, querying them, and the CLI's output."""

import os
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest
from tests.unit.control_api import NO_CONTEXT, FakeManagers, make_api, make_swarm
from tests.unit.fake_swarm import Host, make_host
from tests.unit.local_raft import put

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.usage_pb2 import NodeUsage, TaskUsage
from swarmnet.cli.commands.stats import USAGES, Table, _row
from swarmnet.core.errors import NotFound
from swarmnet.core.text.timestamps import duration, seconds, stamp
from swarmnet.worker.orchestrator.process import usage
from swarmnet.worker.orchestrator.process.usage import read_usage

TICK_S = 1 / os.sysconf("SC_CLK_TCK")
PAGE = os.sysconf("SC_PAGE_SIZE")


@pytest.fixture
def host(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Host]:
    yield from make_host(tmp_path, capsys, monkeypatch)


class Proc:
    """A fake /proc, in which hard links to one file stand for one namespace."""

    def __init__(self, root: Path) -> None:
        self.root = root
        (root / "self").mkdir()

    def add(
        self, pid: int, *, task: str, ticks: tuple[int, ...], threads: int, own_pages: int, parent: int = 0
    ) -> None:
        process, namespace = self.root / str(pid), self.root / task
        (process / "ns").mkdir(parents=True)
        (process / "net").mkdir()
        namespace.touch()
        (process / "ns/pid").hardlink_to(namespace)
        (process / "ns/pid_for_children").hardlink_to(namespace)
        fields = ("S", parent, *[0] * 9, *ticks, 20, 0, threads, 0, 0)
        (process / "stat").write_bytes(b"%d (a (b) \xc3) %b" % (pid, " ".join(map(str, fields)).encode()))
        (process / "statm").write_text(f"900 {own_pages + 7} 7 0 0 0 0\n")
        heading = "Inter-|   Receive  |  Transmit\n face |bytes packets|bytes packets\n"
        seen = {"    lo: ": (99, 99), "  eth0: ": (1000, 10), "  eth1:": (500, 5)}
        others = " 0" * 7
        lines = [f"{link}{received}{others} {sent}{others}\n" for link, (received, sent) in seen.items()]
        (process / "net/dev").write_text(heading + "".join(lines))


def test_a_task_is_all_processes_of_its_namespace(tmp_path: Path) -> None:
    proc = Proc(tmp_path)
    proc.add(10, task="a", ticks=(1, 2, 300, 400), threads=1, own_pages=1)
    proc.add(11, task="a", ticks=(10, 20, 0, 0), threads=4, own_pages=20)
    proc.add(20, task="b", ticks=(5, 0, 0, 0), threads=1, own_pages=3)
    proc.add(1, task="host", ticks=(10**6, 0, 0, 0), threads=50, own_pages=10**6)
    first, second = read_usage({"a": 10, "b": 20, "gone": 77, "never": 0}, tmp_path)
    assert (first.task_id, second.task_id) == ("a", "b")
    assert seconds(first.cpu) == pytest.approx(733 * TICK_S)
    assert (first.threads, first.memory_bytes) == (5, 21 * PAGE)
    assert (first.received_bytes, first.sent_bytes) == (1500, 15)
    assert (second.threads, second.memory_bytes) == (1, 3 * PAGE)


def test_processes_with_unreadable_namespace_are_attributed_by_ancestry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading a namespace needs ptrace access, which a worker under systemd or in a container lacks."""

    def read_namespace(process: Path, kind: str = "pid") -> int:
        raise PermissionError(process)

    monkeypatch.setattr(usage, "_namespace", read_namespace)
    proc = Proc(tmp_path)
    proc.add(1, task="host", ticks=(0, 0, 0, 0), threads=50, own_pages=10**6)
    proc.add(10, task="a", ticks=(0, 0, 0, 0), threads=1, own_pages=1, parent=1)
    proc.add(12, task="a", ticks=(0, 0, 0, 0), threads=2, own_pages=30, parent=11)
    proc.add(11, task="a", ticks=(1, 0, 0, 0), threads=4, own_pages=20, parent=10)
    proc.add(13, task="host", ticks=(0, 0, 0, 0), threads=50, own_pages=10**6, parent=1)
    (found,) = read_usage({"a": 10}, tmp_path)
    assert (found.threads, found.memory_bytes, seconds(found.cpu)) == (7, 51 * PAGE, TICK_S)


async def answer_query(
    node_ids: Collection[str], question: dispatcher.Question
) -> dict[str, dispatcher.Answer]:
    """Answer a usage query: w2 does not respond, and w1 knows only the task `abc`."""
    (node_id,) = node_ids
    if node_id == "node-w2":
        return {node_id: dispatcher.Answer(error="silent")}
    usages = [TaskUsage(task_id=each, threads=2) for each in question.usage.task_ids if each == "abc"]
    return {node_id: dispatcher.Answer(usage=NodeUsage(tasks=usages))}


async def test_managers_query_the_nodes_of_running_tasks() -> None:
    swarm = make_swarm()
    for slot, (id_, node) in enumerate((("abc", "w1"), ("abd", "w2"), ("gone", "w1"), ("old", "w1")), 1):
        task = types.Task(meta=types.Meta(id=id_), service_id="svc-web", slot=slot, node_id=f"node-{node}")
        task.state = types.TASK_STATE_FAILED if id_ == "old" else types.TASK_STATE_RUNNING
        task.spec.limits.memory_bytes = 5
        put(swarm.state, task)
    api = make_api(swarm, FakeManagers(), answer_query)

    async def usage(*refs: str) -> list[tuple[str, str, int]]:
        answer = await api.GetTaskUsage(control.GetTaskUsageRequest(refs=refs), NO_CONTEXT)
        assert {each.memory_limit_bytes for each in answer.tasks} == {5}
        return [(each.name, each.error, each.threads) for each in answer.tasks]

    everything = [("web.1", "", 2), ("web.2", "silent", 0), ("web.3", "the task is no longer running", 0)]
    assert await usage() == await usage("web") == everything
    assert await usage("web.1") == everything[:1]
    with pytest.raises(NotFound, match=r"no such running task or service: web\.4"):
        await usage("web.4")


def test_stats_streams_until_an_error(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmnet.cli.commands.stats.PERIOD_S", 0)
    fake = host.manager()
    usages = [
        TaskUsage(task_id="abc", name="web.1", read_at=stamp(at_s), cpu=duration(cpu_s))
        for at_s, cpu_s in ((1, 0.5), (2, 1), (4, 1.5))
    ]
    answers = [control.GetTaskUsageResponse(tasks=[each]) for each in usages]
    fake.answers["GetTaskUsage"] = [*answers, NotFound("gone")]
    result = host.swarmnet("stats", "--format", "{{.Name}} {{.CPUPerc}}", "web.1")
    assert (result.status, result.out) == (1, "web.1 50.00%\nweb.1 25.00%\n")


@pytest.mark.parametrize(
    ("columns", "name", "without"),
    [
        (110, "healthy.1", ()),
        (80, "healthy.1", ("TASK ID", "MEM %")),
        (80, "ingress.7c7q0144oze9z8yvf2jxo6me0", ("TASK ID", "NODE", "MEM %")),
    ],
)
def test_narrow_terminal_drops_columns_instead_of_wrapping(
    monkeypatch: pytest.MonkeyPatch, columns: int, name: str, without: tuple[str, ...]
) -> None:
    monkeypatch.setenv("COLUMNS", str(columns))
    task = TaskUsage(task_id="6iy7zyumqln2", name=name, hostname="w1", memory_bytes=3 << 20, threads=2)
    task.memory_limit_bytes, task.received_bytes, task.sent_bytes = 23 << 30, 4260, 3240
    heading, row = Table([_row(task, None, no_trunc=False)], "").lines(bars=True)
    assert (heading.endswith("PIDS"), row.endswith("2")) == (True, True)
    assert max(len(heading), len(row)) < columns
    assert [each for each in USAGES.headings.values() if each not in heading] == list(without)
