"""Actors: threads that each repeat one kind of operation on the swarm, with their own seeded generator."""

from __future__ import annotations

import random
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, TypeAlias, TypeVar

from google.protobuf.message import Message
from tests.soak.journal import Check, Journal
from tests.soak.judge import Outages, settled
from tests.soak.state_cache import StateCache

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.client.blocking import BlockingClient
from swarmnet.client.control import BlockingCall
from swarmnet.core.errors import DeadlineExceeded, InUse, NotFound, OutcomeUnknown, SwarmnetError, Unavailable
from swarmnet.lab import Host, Lab

TIMEOUT_S: Final = 60.0
_RETRY_S: Final = 0.25
_PAUSED: Final = (types.UPDATE_STATE_PAUSED, types.UPDATE_STATE_ROLLBACK_PAUSED)
_TRANSIENT_ERRORS: Final = (Unavailable, OutcomeUnknown, DeadlineExceeded)

RequestT = TypeVar("RequestT", bound=Message)
AnswerT = TypeVar("AnswerT", bound=Message)
Removal: TypeAlias = tuple[BlockingCall[control.GetRequest, control.RemoveResponse], str]
"""The call that removes an object, and the object's name."""


class WaitTimeout(Exception):
    """A wait timed out. The failure is already recorded in the journal."""


@dataclass
class Context:
    """The state shared by all actors."""

    lab: Lab
    seed: int
    cache: StateCache
    journal: Journal
    outages: Outages
    stopping: threading.Event = field(default_factory=threading.Event)
    disruption_lock: threading.Lock = field(default_factory=threading.Lock)
    """Held while a worker is killed or a host is disconnected, and while requests must not fail."""
    extra_rotations: int = 0
    """The number of rotations of all keys that faults have requested."""

    @property
    def managers(self) -> tuple[Host, ...]:
        return self.lab.of_kind("manager")

    @property
    def workers(self) -> tuple[Host, ...]:
        return self.lab.of_kind("worker")

    def sockets(self) -> list[str]:
        return [f"unix:{self.lab.socket(host)}" for host in self.managers]


class Actor:
    """A thread that repeatedly calls `act`, which performs one operation and cleans up after it."""

    name = ""
    pause_s = (1.0, 4.0)

    def __init__(self, context: Context, number: int = 0) -> None:
        self.context = context
        self.cache = context.cache
        self.journal = context.journal
        self.rng = random.Random(f"{context.seed} {self.name} {number}")
        self.title = f"{self.name}{number or ''}"
        sockets = context.sockets()
        self.rng.shuffle(sockets)
        self.client = BlockingClient(sockets, timeout_s=TIMEOUT_S)
        self._thread = threading.Thread()

    def act(self) -> None:
        raise NotImplementedError

    def start(self) -> None:
        self._thread = threading.Thread(target=self._work, name=self.title, daemon=True)
        self._thread.start()

    def join(self) -> None:
        self._thread.join()

    def _work(self) -> None:
        while not self.context.stopping.wait(self.rng.uniform(*self.pause_s)):
            try:
                self.act()
            except WaitTimeout:
                continue
            except SwarmnetError as error:
                self.journal.fault(Check.COMMAND, f"{self.title}: {error.reason} {error.message}")
            except Exception:
                self.journal.fault(Check.COMMAND, f"{self.title}: {traceback.format_exc()}")

    # Helpers for subclasses

    def wait(self, condition: Callable[[], object], what: str, *subjects: str) -> float:
        """Wait until `condition` is true and return the time taken. Raise WaitTimeout after a minute."""
        begun = time.monotonic()
        if not self.cache.until(condition, TIMEOUT_S):
            self.journal.fault(Check.WAIT, what, *subjects)
            raise WaitTimeout(what)
        return time.monotonic() - begun

    def settle(self, name: str, when: str = "") -> None:
        """Wait until the service has all the tasks of its current version. The watch may lag behind."""
        get = control.GetRequest(ref=name)
        current = self.retry_call(self.client.GetService, get, f"{name} is read").service

        def done() -> bool:
            now = self.cache.service(name)
            if now is None or now.meta.version < current.meta.version:
                return False
            if now.update_status.state in _PAUSED and (now.meta.id, now.spec_version) in self.cache.rejected:
                return True  # a failed start paused the update, as it should
            return settled(now, self.cache.tasks, self.cache.nodes)

        took_s = self.wait(done, f"{name} has all its tasks {when}".strip(), name)
        self.journal.note(f"{name} has all its tasks after {took_s:.1f} s", name)

    def retry_call(self, call: BlockingCall[RequestT, AnswerT], request: RequestT, what: str) -> AnswerT:
        """Make an idempotent call, retrying transient errors. Raise WaitTimeout after a minute."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                return call(request, timeout_s=max(deadline - time.monotonic(), 0.1))
            except _TRANSIENT_ERRORS as error:
                if time.monotonic() > deadline:
                    self.journal.fault(Check.WAIT, f"{what}: {error.message}")
                    raise WaitTimeout(what) from None
            time.sleep(_RETRY_S)

    def make(self, kind: str, name: str, *, encrypted: bool = False) -> Removal:
        """Create a network, or a secret or config with random data, and return the means to remove it."""
        what = f"{kind} {name} is created"
        self.journal.record_action(f"{kind}s made", what, name)
        if kind == "network":
            options = {"encrypted": str(encrypted).lower()}
            request = control.CreateNetworkRequest(name=name, driver="overlay", options=options)
            self.retry_call(self.client.CreateNetwork, request, what)
            return self.client.RemoveNetwork, name
        data = self.rng.randbytes(self.rng.randint(1, 20_000))
        if kind == "secret":
            self.retry_call(self.client.CreateSecret, control.CreateSecretRequest(name=name, data=data), what)
            return self.client.RemoveSecret, name
        self.retry_call(self.client.CreateConfig, control.CreateConfigRequest(name=name, data=data), what)
        return self.client.RemoveConfig, name

    def remove(self, call: BlockingCall[control.GetRequest, control.RemoveResponse], ref: str) -> None:
        """Remove an object, retrying while it is still in use by tasks that are stopping."""
        deadline, what = time.monotonic() + TIMEOUT_S, f"{ref} is removed"
        while True:
            try:
                self.retry_call(call, control.GetRequest(ref=ref), what)
            except NotFound:
                return  # removed by an earlier attempt whose response was lost
            except InUse as error:
                if time.monotonic() > deadline:
                    self.journal.fault(Check.WAIT, f"{what}: {error.message}", ref)
                    raise WaitTimeout(what) from None
                time.sleep(_RETRY_S)
            else:
                return
