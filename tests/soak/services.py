"""An actor that creates, scales, updates, rolls back and removes services."""

from __future__ import annotations

from itertools import count
from typing import Final

from google.protobuf.duration_pb2 import Duration
from tests.soak.actors import TIMEOUT_S, Actor, Context, Removal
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


def make_spec(name: str, *command: str, replicas: int = 1) -> types.ServiceSpec:
    """Return a service spec with short monitor and grace periods, so that a run fits in many updates."""
    spec = types.ServiceSpec(
        name=name, image="host", command=command or _RUNS, replicas=replicas, networks=[SHARED]
    )
    spec.stop_grace_period.CopyFrom(Duration(seconds=2))
    for policy in (spec.update, spec.rollback):
        policy.monitor.CopyFrom(Duration(seconds=1))
        policy.parallelism = 2
    return spec


class Services(Actor):
    """An actor that takes one service at a time through its whole life cycle."""

    name = "life"

    def __init__(self, context: Context, number: int = 0) -> None:
        super().__init__(context, number)
        self._numbers = count(1)
        self._dependencies: list[Removal] = []
        """The networks, secrets and configs to remove with the service."""

    def act(self) -> None:
        spec = make_spec(f"{self.title}x{next(self._numbers)}", replicas=self.rng.randint(1, 4))
        self._dependencies.clear()
        changes = self._scale, self._update, self._update, self._update_to_failing, self._roll_back
        try:
            self._make(spec)
            for _ in range(self.rng.randint(2, 5)):
                if not self.context.stopping.is_set():
                    self.rng.choice(changes)(spec)
        finally:
            self._remove(spec.name)

    def _make(self, spec: types.ServiceSpec) -> None:
        if self.rng.random() < 0.4:
            self._add_network(spec)
        if self.rng.random() < 0.5:
            self._add_secret_and_config(spec)
        self.retry_call(
            self.client.CreateService, control.CreateServiceRequest(spec=spec), f"{spec.name} is created"
        )
        self.journal.record_action("services made", f"{spec.name} created, {spec.replicas} tasks", spec.name)
        self.settle(spec.name, "after it was created")

    def _add_network(self, spec: types.ServiceSpec) -> None:
        self._dependencies.append(self.make("network", f"{spec.name}net"))
        spec.networks.append(f"{spec.name}net")

    def _add_secret_and_config(self, spec: types.ServiceSpec) -> None:
        secret, config = f"{spec.name}secret", f"{spec.name}config"
        self._dependencies += [self.make("secret", secret), self.make("config", config)]
        spec.secrets.add(id=secret)
        spec.configs.add(id=config, target=f"/run/{config}")

    def _scale(self, spec: types.ServiceSpec) -> None:
        spec.replicas = self.rng.randint(1, 5)
        request = control.ScaleServiceRequest(ref=spec.name, replicas=spec.replicas)
        self.retry_call(self.client.ScaleService, request, f"{spec.name} is scaled")
        self.journal.record_action("services scaled", f"{spec.name} scaled to {spec.replicas}", spec.name)
        self.settle(spec.name, "after it was scaled")

    def _update(self, spec: types.ServiceSpec) -> None:
        spec.update.order = self.rng.choice(_ORDERS)
        del spec.env[:]
        spec.env.append(f"TURN={self.rng.random()}")
        self._submit_update(spec, "updated")
        self.settle(spec.name, "after its update")

    def _submit_update(self, spec: types.ServiceSpec, how: str) -> None:
        order = types.UpdateOrder.Name(spec.update.order).removeprefix("UPDATE_ORDER_").lower()
        self.journal.record_action(f"services {how}", f"{spec.name} {how}, {order}", spec.name)
        request = control.UpdateServiceRequest(ref=spec.name, spec=spec)
        self.retry_call(self.client.UpdateService, request, f"{spec.name} is {how}")

    def _update_to_failing(self, spec: types.ServiceSpec) -> None:
        """Update the service to a command that fails immediately, then back to one that runs."""
        bad = types.ServiceSpec()
        bad.CopyFrom(spec)
        bad.command[:] = _FAILS
        bad.labels[FAILS] = "update"
        bad.update.monitor.CopyFrom(Duration(seconds=int(TIMEOUT_S)))  # a busy host reports the exit late
        bad.update.failure_action = self.rng.choice(_ACTIONS)
        self._submit_update(bad, "updated to what fails")
        action = bad.update.failure_action
        if action != types.FAILURE_ACTION_CONTINUE:
            final_states = (
                (types.UPDATE_STATE_PAUSED,)
                if action == types.FAILURE_ACTION_PAUSE
                else (types.UPDATE_STATE_ROLLBACK_COMPLETED, types.UPDATE_STATE_ROLLBACK_PAUSED)
            )
            self.wait(
                lambda: (now := self.cache.service(spec.name)) and now.update_status.state in final_states,
                f"{spec.name}: a failing update pauses or rolls back",
                spec.name,
            )
        self._update(spec)

    def _roll_back(self, spec: types.ServiceSpec) -> None:
        """Update the service, then roll back twice, which leaves it at `spec` again."""
        self._update(spec)
        for how in ("rolled back", "rolled forward"):
            self._roll_back_once(spec.name, how)
            self.settle(spec.name, f"after it was {how}")

    def _roll_back_once(self, name: str, how: str) -> None:
        """Roll back exactly once, even if a response is lost: a second rollback would undo the first."""
        get = control.GetRequest(ref=name)
        version = self.retry_call(self.client.GetService, get, f"{name} is read").service.spec_version
        self.journal.record_action(f"services {how}", f"{name} {how}", name)

        def unless_done(ref: control.GetRequest, /, timeout_s: float | None = None) -> control.ServiceView:
            now = self.client.GetService(ref, timeout_s)
            done = now.service.spec_version > version
            return now if done else self.client.RollbackService(ref, timeout_s)

        self.retry_call(unless_done, get, f"{name} is {how}")

    def _remove(self, name: str) -> None:
        service = self.cache.service(name)
        self.journal.record_action("services removed", f"{name} removed", name)
        self.remove(self.client.RemoveService, name)
        if service is not None:
            self.wait(lambda: not self.cache.tasks_of(service.meta.id), f"{name}'s tasks are gone", name)
        for call, what in self._dependencies:
            self.remove(call, what)
