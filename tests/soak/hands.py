"""Hands at work in the swarm: each does one sort of thing, again and again, by its own part of the seed."""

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
from tests.soak.judge import Silences, settled
from tests.soak.picture import Picture

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.cli.lab.instance import Host, Lab
from swarmnet.client.blocking import BlockingClient
from swarmnet.client.control import BlockingCall
from swarmnet.core.errors import DeadlineExceeded, InUse, NotFound, OutcomeUnknown, SwarmnetError, Unavailable

TIMEOUT_S: Final = 60.0
_AGAIN_S: Final = 0.25
_PASSING: Final = (Unavailable, OutcomeUnknown, DeadlineExceeded)

RequestT = TypeVar("RequestT", bound=Message)
AnswerT = TypeVar("AnswerT", bound=Message)
Removal: TypeAlias = tuple[BlockingCall[control.GetRequest, control.RemoveResponse], str]
"""How to remove what, by its name."""


class Stuck(Exception):
    """Something was waited for in vain, and the journal has it."""


@dataclass
class Stage:
    """What all hands share."""

    lab: Lab
    seed: int
    picture: Picture
    journal: Journal
    silences: Silences
    over: threading.Event = field(default_factory=threading.Event)
    wires: threading.Lock = field(default_factory=threading.Lock)
    """Held by who cuts off a host or its worker, and by who says that no request fails meanwhile."""

    @property
    def managers(self) -> tuple[Host, ...]:
        return self.lab.of_kind("manager")

    @property
    def workers(self) -> tuple[Host, ...]:
        return self.lab.of_kind("worker")

    def sockets(self) -> list[str]:
        return [f"unix:{self.lab.socket(host)}" for host in self.managers]


class Hand:
    """`act` is one piece of work, which leaves nothing behind that the next one would find."""

    name = ""
    pause_s = (1.0, 4.0)

    def __init__(self, stage: Stage, number: int = 0) -> None:
        self.stage = stage
        self.picture = stage.picture
        self.journal = stage.journal
        self.choose = random.Random(f"{stage.seed} {self.name} {number}")
        self.title = f"{self.name}{number or ''}"
        sockets = stage.sockets()
        self.choose.shuffle(sockets)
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
        while not self.stage.over.wait(self.choose.uniform(*self.pause_s)):
            try:
                self.act()
            except Stuck:
                continue
            except SwarmnetError as error:
                self.journal.fault(Check.COMMAND, f"{self.title}: {error.reason} {error.message}")
            except Exception:
                self.journal.fault(Check.COMMAND, f"{self.title}: {traceback.format_exc()}")

    # What all of them do

    def wait(self, holds: Callable[[], object], what: str, *about: str) -> float:
        """Until the managers tell that it holds; returns how long that took. Stuck after a minute."""
        begun = time.monotonic()
        if not self.picture.until(holds, TIMEOUT_S):
            self.journal.fault(Check.WAIT, what, *about)
            raise Stuck(what)
        return time.monotonic() - begun

    def settle(self, name: str, when: str = "") -> None:
        """Until the service has all its tasks, as it is by now: what is watched comes a moment later."""
        get = control.GetRequest(ref=name)
        told = self.ask(self.client.GetService, get, f"{name} is told").service

        def done() -> bool:
            now = self.picture.service(name)
            if now is None or now.meta.version < told.meta.version:
                return False
            return settled(now, self.picture.tasks, self.picture.nodes)

        took_s = self.wait(done, f"{name} has all its tasks {when}".strip(), name)
        self.journal.note(f"{name} has all its tasks after {took_s:.1f} s", name)

    def ask(self, call: BlockingCall[RequestT, AnswerT], request: RequestT, what: str) -> AnswerT:
        """Of calls that may be made twice. Stuck when no manager did it within a minute."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            try:
                return call(request, timeout_s=max(deadline - time.monotonic(), 0.1))
            except _PASSING as error:
                if time.monotonic() > deadline:
                    self.journal.fault(Check.WAIT, f"{what}: {error.message}")
                    raise Stuck(what) from None
            time.sleep(_AGAIN_S)

    def make(self, kind: str, name: str, *, encrypted: bool = False) -> Removal:
        """A network, or a secret or config with something in it."""
        what = f"{kind} {name} is made"
        self.journal.did(f"{kind}s made", what, name)
        if kind == "network":
            options = {"encrypted": str(encrypted).lower()}
            request = control.CreateNetworkRequest(name=name, driver="overlay", options=options)
            self.ask(self.client.CreateNetwork, request, what)
            return self.client.RemoveNetwork, name
        data = self.choose.randbytes(self.choose.randint(1, 20_000))
        if kind == "secret":
            self.ask(self.client.CreateSecret, control.CreateSecretRequest(name=name, data=data), what)
            return self.client.RemoveSecret, name
        self.ask(self.client.CreateConfig, control.CreateConfigRequest(name=name, data=data), what)
        return self.client.RemoveConfig, name

    def remove(self, call: BlockingCall[control.GetRequest, control.RemoveResponse], ref: str) -> None:
        """Also what is in use by tasks that are being stopped: as soon as they are."""
        deadline, what = time.monotonic() + TIMEOUT_S, f"{ref} is removed"
        while True:
            try:
                self.ask(call, control.GetRequest(ref=ref), what)
            except NotFound:
                return  # by the try before, whose answer was lost
            except InUse as error:
                if time.monotonic() > deadline:
                    self.journal.fault(Check.WAIT, f"{what}: {error.message}", ref)
                    raise Stuck(what) from None
                time.sleep(_AGAIN_S)
            else:
                return
