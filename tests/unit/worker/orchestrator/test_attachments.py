"""Tests of the worker's side of attachments: output, exit status and detaching."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing, nullcontext
from pathlib import Path
from typing import Any

import pytest
from tests.support.timeouts import TIMEOUT_S

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, NotFound, Unavailable
from swarmnet.core.orchestrator.attached import HOLDER_IMAGE, kind_of
from swarmnet.worker.common.assignment import split_attachments
from swarmnet.worker.orchestrator import attachments
from swarmnet.worker.orchestrator.attachments import Attachments
from swarmnet.worker.orchestrator.log_followers import LogFollowers, hold_path
from swarmnet.worker.orchestrator.process import taskdir
from swarmnet.worker.orchestrator.shim import tasklog

TASK = "a" * 25
REQUEST = local.AttachRequest(network="net", image="host", command=["date"])


class Managers:
    """A fake dispatcher that records attachments, and is unavailable while `away` is set."""

    def __init__(self) -> None:
        self.away = False
        self.attached: list[dispatcher.AttachTaskRequest] = []
        self.detached: list[str] = []
        self.detach_called = asyncio.Event()

    async def ask(self, ask: Callable[[Any], Awaitable[Any]]) -> Any:
        if self.away:
            raise Unavailable("no manager is known")
        return await ask(self)

    async def Attach(self, request: dispatcher.AttachTaskRequest, timeout: float) -> Any:
        self.attached.append(request)
        return dispatcher.AttachTaskResponse(task_id=TASK)

    async def AttachWith(self, request: dispatcher.AttachTaskRequest, timeout: float) -> Any:
        assert request.HasField("spec")
        return await self.Attach(request, timeout)

    async def Detach(self, request: dispatcher.DetachTaskRequest, timeout: float) -> Any:
        self.detached.append(request.task_id)
        self.detach_called.set()


class Scene:
    def __init__(self, folder: Path) -> None:
        self.managers = Managers()
        self.statuses: dict[str, dispatcher.TaskStatus] = {}
        self.contained: list[str] | None = None
        self.attachments = Attachments(
            folder,
            self.managers.ask,
            lambda: self.statuses,
            self._read_container,
            send_signal=self._send_signal,
            keep_log=nullcontext,
            followers=LogFollowers(folder),
            look_up=None,
        )
        self.folder = taskdir.directory(folder, TASK).path
        self.folder.mkdir(parents=True)
        self._log = tasklog.Writer(
            str(self.folder), 100, link_prefix="", attributes="", hold=str(hold_path(folder, TASK))
        )

    async def _read_container(self, asked: dispatcher.LogPosition) -> dispatcher.LogAnswer | None:
        """Return the container's log one line per call."""
        if self.contained is None:
            return None
        at = asked.position
        lines = [types.LogLine(data=each.encode()) for each in self.contained[at : at + 1]]
        following = dispatcher.LogPosition(task_id=asked.task_id, position=at + len(lines))
        return dispatcher.LogAnswer(lines=lines, next=[following])

    async def _send_signal(self, task_id: str, number: int) -> bool:
        return False

    def write(self, text: bytes) -> None:
        self._log.feed("o", text, 1)
        self._log.flush(1)

    def assigned(self, *task_ids: str, service: str = "", image: str = "host") -> None:
        spec = types.ServiceSpec(image=image)
        tasks = [types.Task(meta=types.Meta(id=each), service_id=service, spec=spec) for each in task_ids]
        attached = split_attachments(
            dispatcher.Assignment(tasks=[dispatcher.AssignedTask(task=e, kind=kind_of(e)) for e in tasks])
        )
        self.attachments.assigned(attached.commands)

    def end(self, code: int) -> None:
        self.statuses[TASK] = dispatcher.TaskStatus(
            state=types.TASK_STATE_FAILED, exit_code=code, message="why"
        )
        self.attachments.on_status_change()
        self.statuses.clear()

    async def wait_detached(self) -> list[str]:
        await asyncio.wait_for(self.managers.detach_called.wait(), TIMEOUT_S)
        return self.managers.detached


@pytest.fixture
async def scene(tmp_path: Path) -> Scene:
    return Scene(tmp_path)


async def test_output_is_streamed_before_the_exit_status(scene: Scene) -> None:
    async with aclosing(scene.attachments.run(REQUEST, "id")) as events:
        scene.write(b"one")
        assert (await anext(events)).output == b"one"
        scene.write(b"two\n")
        assert (await anext(events)).output == b"two\n"
        scene.write(b"last words")
        scene.end(3)
        assert (await anext(events)).output == b"last words"
        last = await anext(events)
        assert (last.ended, last.exit_code, last.message) == (True, 3, "why")
    asked = dispatcher.AttachTaskRequest(network="net", image="host", command=["date"], request_id="id")
    assert scene.managers.attached == [asked]
    assert scene.managers.detached == []


async def test_burst_is_streamed_whole_and_an_earlier_loss_is_named(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasklog, "_KEPT_FREE_BYTES", 0)
    scene.write(b"lost\n" * 20)
    async with aclosing(scene.attachments.run(REQUEST, "id")) as events:
        assert (await anext(events)).warnings[0].startswith("100 bytes of output before ")
        scene.write(b"kept\n" * 100)
        scene.end(0)
        assert b"".join([each.output async for each in events]) == b"kept\n" * 100


async def test_options_are_sent_with_attach_with(scene: Scene) -> None:
    """A manager of an earlier release would ignore the options in a plain `Attach`."""
    request = local.AttachRequest(network="net", image="host", spec=types.ServiceSpec(user="10001"))
    async with aclosing(scene.attachments.run(request, "id")) as events:
        scene.write(b"one")
        await anext(events)
    assert scene.managers.attached[0].spec.user == "10001"


async def test_container_output_is_read_to_the_last_line(scene: Scene) -> None:
    async with aclosing(scene.attachments.run(REQUEST, "id")) as events:
        scene.contained = ["one"]
        assert (await anext(events)).output == b"one\n"
        scene.contained += ["two", "three"]
        scene.end(0)
        assert [each.output async for each in events] == [b"two\n", b"three\n", b""]


async def test_waiting_reason_is_reported_once(scene: Scene) -> None:
    waiting = dispatcher.TaskStatus(state=types.TASK_STATE_PREPARING, message="its network does not fit")
    async with aclosing(scene.attachments.run(REQUEST, "id")) as events:
        scene.attachments.record_wait_reasons({TASK: waiting})
        assert await anext(events) == local.AttachEvent(message="its network does not fit")
        scene.write(b"one")
        assert (await anext(events)).output == b"one"


async def test_client_disconnect_detaches_the_command(scene: Scene) -> None:
    async with aclosing(scene.attachments.run(REQUEST, "id")) as events:
        scene.write(b"one")
        await anext(events)
        scene.assigned(TASK)
        assert scene.managers.detached == []
    assert await scene.wait_detached() == [TASK]


async def test_command_of_previous_worker_is_detached_once(scene: Scene) -> None:
    scene.assigned("other".ljust(25, "0"), service="s" * 25)
    scene.assigned(TASK)
    scene.assigned(TASK)
    assert await scene.wait_detached() == [TASK]


async def test_detach_is_retried_while_managers_are_unavailable(
    scene: Scene, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The retry does not depend on a new assignment."""
    monkeypatch.setattr(attachments, "_RETRY_S", 0.0)
    scene.managers.away = True
    scene.assigned(TASK)
    for _ in range(5):
        await asyncio.sleep(0)
    assert scene.managers.detached == []
    scene.managers.away = False
    assert await scene.wait_detached() == [TASK]


async def test_stored_holder_of_a_users_container_is_not_detached(scene: Scene) -> None:
    scene.assigned("holder", image=HOLDER_IMAGE)
    scene.assigned(TASK)
    assert await scene.wait_detached() == [TASK]


async def test_signal_for_a_command_without_a_process_fails_only_before_its_start(scene: Scene) -> None:
    waiting = dispatcher.TaskStatus(state=types.TASK_STATE_PREPARING, message="pulling")
    scene.attachments.record_wait_reasons({TASK: waiting})
    refused = [("r", 2, FailedPrecondition), ("other", 2, NotFound), ("r", 0, InvalidArgument)]
    async with aclosing(scene.attachments.run(local.AttachRequest(run_id="r"), "id")) as events:
        await anext(events)
        for run_id, number, error in refused:
            with pytest.raises(error):
                await scene.attachments.send_signal(local.SignalRequest(run_id=run_id, signal=number))
        scene.end(3)
        await scene.attachments.send_signal(local.SignalRequest(run_id="r", signal=2))
        assert (await anext(events)).exit_code == 3
