"""Services as people have them: made, scaled, updated, rolled back and removed; one that always fails."""

from __future__ import annotations

from itertools import count
from typing import Final

from google.protobuf.duration_pb2 import Duration
from tests.soak.hands import TIMEOUT_S, Hand, Removal, Stage
from tests.soak.judge import FAILS

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

SHARED: Final = "shared"
"""The network that most services are on."""
_ORDERS: Final = (types.UPDATE_ORDER_STOP_FIRST, types.UPDATE_ORDER_START_FIRST)
_ACTIONS: Final = (
    types.FAILURE_ACTION_PAUSE,
    types.FAILURE_ACTION_CONTINUE,
    types.FAILURE_ACTION_ROLLBACK,
)
_RUNS: Final = ("sleep", "infinity")
_FAILS: Final = ("sh", "-c", "exit 3")


def spec_of(name: str, *command: str, replicas: int = 1) -> types.ServiceSpec:
    """Watched for a second only after an update: an hour is short."""
    made = types.ServiceSpec(
        name=name, image="host", command=command or _RUNS, replicas=replicas, networks=[SHARED]
    )
    made.stop_grace_period.CopyFrom(Duration(seconds=2))
    for policy in (made.update, made.rollback):
        policy.monitor.CopyFrom(Duration(seconds=1))
        policy.parallelism = 2
    return made


class Services(Hand):
    """One service from its making to its end."""

    name = "life"

    def __init__(self, stage: Stage, number: int = 0) -> None:
        super().__init__(stage, number)
        self._numbers = count(1)
        self._own: list[Removal] = []
        """What else is to be removed with the service."""

    def act(self) -> None:
        spec = spec_of(f"{self.title}x{next(self._numbers)}", replicas=self.choose.randint(1, 4))
        self._own.clear()
        changes = self._scale, self._update, self._update, self._fail, self._roll_back
        try:
            self._make(spec)
            for _ in range(self.choose.randint(2, 5)):
                self.choose.choice(changes)(spec)
        finally:
            self._remove(spec.name)

    def _make(self, spec: types.ServiceSpec) -> None:
        if self.choose.random() < 0.4:
            self._give_network(spec)
        if self.choose.random() < 0.5:
            self._give_files(spec)
        self.ask(self.client.CreateService, control.CreateServiceRequest(spec=spec), f"{spec.name} is made")
        self.journal.did("services made", f"{spec.name} made, {spec.replicas} tasks", spec.name)
        self.settle(spec.name, "after it was made")

    def _give_network(self, spec: types.ServiceSpec) -> None:
        self._own.append(self.make("network", f"{spec.name}net"))
        spec.networks.append(f"{spec.name}net")

    def _give_files(self, spec: types.ServiceSpec) -> None:
        secret, config = f"{spec.name}secret", f"{spec.name}config"
        self._own += [self.make("secret", secret), self.make("config", config)]
        spec.secrets.add(id=secret)
        spec.configs.add(id=config, target=f"/run/{config}")

    def _scale(self, spec: types.ServiceSpec) -> None:
        spec.replicas = self.choose.randint(1, 5)
        request = control.ScaleServiceRequest(ref=spec.name, replicas=spec.replicas)
        self.ask(self.client.ScaleService, request, f"{spec.name} is scaled")
        self.journal.did("services scaled", f"{spec.name} scaled to {spec.replicas}", spec.name)
        self.settle(spec.name, "after it was scaled")

    def _update(self, spec: types.ServiceSpec) -> None:
        spec.update.order = self.choose.choice(_ORDERS)
        del spec.env[:]
        spec.env.append(f"TURN={self.choose.random()}")
        self._put(spec, "updated")
        self.settle(spec.name, "after its update")

    def _put(self, spec: types.ServiceSpec, how: str) -> None:
        order = types.UpdateOrder.Name(spec.update.order).removeprefix("UPDATE_ORDER_").lower()
        self.journal.did(f"services {how}", f"{spec.name} {how}, {order}", spec.name)
        request = control.UpdateServiceRequest(ref=spec.name, spec=spec)
        self.ask(self.client.UpdateService, request, f"{spec.name} is {how}")

    def _fail(self, spec: types.ServiceSpec) -> None:
        """To a command that ends at once; then back to the one that runs."""
        bad = types.ServiceSpec()
        bad.CopyFrom(spec)
        bad.command[:] = _FAILS
        bad.labels[FAILS] = "update"
        bad.update.monitor.CopyFrom(Duration(seconds=int(TIMEOUT_S)))  # a busy host tells late that it ended
        bad.update.failure_action = self.choose.choice(_ACTIONS)
        self._put(bad, "updated to what fails")
        action = bad.update.failure_action
        if action != types.FAILURE_ACTION_CONTINUE:
            over = (
                (types.UPDATE_STATE_PAUSED,)
                if action == types.FAILURE_ACTION_PAUSE
                else (types.UPDATE_STATE_ROLLBACK_COMPLETED, types.UPDATE_STATE_ROLLBACK_PAUSED)
            )
            self.wait(
                lambda: (now := self.picture.service(spec.name)) and now.update_status.state in over,
                f"{spec.name}: a failing update pauses or goes back",
                spec.name,
            )
        self._update(spec)

    def _roll_back(self, spec: types.ServiceSpec) -> None:
        """From one good spec to another, and forward again, so that it is known what it is."""
        self._update(spec)
        for how in ("rolled back", "rolled forward"):
            self._go_back(spec.name, how)
            self.settle(spec.name, f"after it was {how}")

    def _go_back(self, name: str, how: str) -> None:
        """Once, though an answer may be lost: the second time would undo the first."""
        get = control.GetRequest(ref=name)
        version = self.ask(self.client.GetService, get, f"{name} is told").service.spec_version
        self.journal.did(f"services {how}", f"{name} {how}", name)

        def unless_done(ref: control.GetRequest, /, timeout_s: float | None = None) -> control.ServiceView:
            now = self.client.GetService(ref, timeout_s)
            done = now.service.spec_version > version
            return now if done else self.client.RollbackService(ref, timeout_s)

        self.ask(unless_done, get, f"{name} is {how}")

    def _remove(self, name: str) -> None:
        service = self.picture.service(name)
        self.journal.did("services removed", f"{name} removed", name)
        self.remove(self.client.RemoveService, name)
        if service is not None:
            self.wait(lambda: not self.picture.tasks_of(service.meta.id), f"{name}'s tasks are gone", name)
        for call, what in self._own:
            self.remove(call, what)
