"""An in-memory worker session that records its assignments and sends what the test asks for."""

import asyncio
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any

from tests.support.timeouts import TIMEOUT_S
from tests.unit import local_raft

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.network.keys.key_chain import Opener
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.manager.dispatcher.service import DispatcherService
from swarmnet.manager.identity import Caller, CallerRole, set_caller

LOCAL_PEER = SimpleNamespace(peer=lambda: "ipv4:127.0.0.1:40000")
"""The gRPC context of a session."""
_OFFER_SEED = b"w" * 32
KEY_OFFER = Opener(_OFFER_SEED).public


def keys_of(index: int) -> dict[str, Any]:
    """Return the public keys in the Hello of the worker with this index."""
    key = PairKey(SecretBytes(bytes([index % 256]) * 32))
    return {"pair_key": key.public, "signing_key": key.signing_key, "key_offer": KEY_OFFER}


class ObedientWorker:
    """A fake worker. With `obeys`, it acknowledges every assignment: all keys installed, all tasks running or
    stopped.

    `described` overrides fields of its hello.
    """

    def __init__(
        self, service: DispatcherService, name: str, index: int, *, obeys: bool = True, **described: object
    ) -> None:
        self.node_id = f"node-{name}"
        self.latest = dispatcher.Assignment()
        self.received: list[dispatcher.Assignment] = []
        self.removed = ""
        self.wire: list[bytes] = []
        """The messages as they arrived."""
        self._opener = Opener(_OFFER_SEED)
        self._obeys = obeys
        self._outgoing: asyncio.Queue[dispatcher.WorkerMessage | None] = asyncio.Queue()
        self._questions: asyncio.Queue[dispatcher.Question] = asyncio.Queue()
        self._changed = asyncio.Condition()
        self._service = service
        fields: dict[str, object] = {
            "hostname": name,
            "gossip_address": f"192.0.2.{index}:7946",
            "data_path_address": f"192.0.2.{index}",
            "capabilities": local_raft.capabilities(images=["host"]),
        }
        self.say(hello=dispatcher.Hello(**(keys_of(index) | fields | described)))  # type: ignore[arg-type]
        self.session = asyncio.create_task(self._run())

    def say(self, **message: object) -> None:
        self._outgoing.put_nowait(dispatcher.WorkerMessage(**message))  # type: ignore[arg-type]

    def report(self, task_id: str, state: types.TaskState.ValueType, message: str = "") -> None:
        status = dispatcher.TaskStatus(task_id=task_id, state=state, message=message)
        self.say(tasks=dispatcher.TaskReport(statuses=[status]))

    def acknowledge(self) -> None:
        """Report that the keys of the latest assignment are installed and in use."""
        self.say(keys=dispatcher.KeyReport(scopes=map(_installed, self.latest.keys)))

    def hang_up(self) -> None:
        self._outgoing.put_nowait(None)

    async def until(self, holds: Callable[[dispatcher.Assignment], bool]) -> dispatcher.Assignment:
        """Wait for an assignment that satisfies the predicate."""
        async with asyncio.timeout(TIMEOUT_S), self._changed:
            await self._changed.wait_for(lambda: self.received and holds(self.latest))
        return self.latest

    async def question(self) -> dispatcher.Question:
        """Wait for the manager's next question."""
        async with asyncio.timeout(TIMEOUT_S):
            return await self._questions.get()

    @property
    def questions_waiting(self) -> int:
        return self._questions.qsize()

    async def ended(self) -> None:
        """Wait for the session to end, and raise its error, if any."""
        async with asyncio.timeout(TIMEOUT_S):
            await self.session

    async def _run(self) -> None:
        set_caller(Caller(self.node_id, CallerRole.WORKER))
        async for message in self._service.Session(self._messages(), LOCAL_PEER):
            self.wire.append(message.SerializeToString())
            if message.HasField("blob"):
                self._opener.take(message.blob)
                continue
            if message.HasField("removed"):
                self.removed = message.removed.reason
                continue
            if message.HasField("question"):
                self._questions.put_nowait(message.question)
                continue
            async with self._changed:
                self.latest = self._opener.opened(message.assignment)
                self.received.append(message.assignment)
                self._changed.notify_all()
            if self._obeys:
                self._obey(message.assignment)

    def _obey(self, assignment: dispatcher.Assignment) -> None:
        for assigned in assignment.tasks:
            wanted = assigned.task.desired_state == types.TASK_STATE_RUNNING
            self.report(
                assigned.task.meta.id, types.TASK_STATE_RUNNING if wanted else types.TASK_STATE_SHUTDOWN
            )
        self.acknowledge()

    async def _messages(self) -> AsyncIterator[dispatcher.WorkerMessage]:
        while (message := await self._outgoing.get()) is not None:
            yield message


def _installed(keys: dispatcher.ScopeKeys) -> dispatcher.ScopeReport:
    current = [each.number for each in keys.epochs if each.role == types.EPOCH_ROLE_CURRENT]
    return dispatcher.ScopeReport(
        scope=keys.scope, installed=[each.number for each in keys.epochs], sending=current[0]
    )
