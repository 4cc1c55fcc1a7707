"""Tracing of key rotations on the leader: one trace per rotation, with a span for each phase."""

from typing import TYPE_CHECKING, Final

from opentelemetry.context import Context
from opentelemetry.trace import set_span_in_context

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.state import Event
from swarmnet.manager.store import Store

if TYPE_CHECKING:
    from opentelemetry.trace import Span, Tracer

_STEPS: Final = {
    types.ROTATION_PHASE_PREPARE: "prepare",
    types.ROTATION_PHASE_SWITCH: "switch",
    types.ROTATION_PHASE_RETIRE: "retire",
}


class RotationSpans:
    """Creates spans from changes of key scopes. A rotation that another leader began is traced from its next
    phase.
    """

    name = "rotation spans"

    def __init__(self, store: Store, tracer: Tracer) -> None:
        self._store = store
        self._tracer = tracer
        self._open: dict[str, tuple[Span, Span]] = {}
        """The spans of the rotation and of its current phase, by scope."""

    async def run(self) -> None:
        try:
            with self._store.subscribe(types.KeyScope) as subscription:
                while (events := await subscription.next()) is not None:
                    for event in events:
                        self.record_change(event)
        finally:
            for spans in self._open.values():
                for span in reversed(spans):
                    span.end()
            self._open.clear()

    def record_change(self, event: Event) -> None:
        """Start and end spans for a change of a key scope."""
        old, new = event.old, event.new
        before = old.phase if isinstance(old, types.KeyScope) else types.ROTATION_PHASE_STABLE
        if not isinstance(new, types.KeyScope):
            assert isinstance(old, types.KeyScope)
            self._end(old, old.meta.updated_at.ToNanoseconds(), whole=True)
        elif new.phase != before:
            at_ns = new.meta.updated_at.ToNanoseconds()
            self._end(new, at_ns, whole=new.phase not in _STEPS or new.phase == types.ROTATION_PHASE_PREPARE)
            if new.phase in _STEPS:
                self._begin(new, at_ns)

    def _begin(self, scope: types.KeyScope, at_ns: int) -> None:
        if (known := self._open.get(scope.meta.id)) is not None:
            rotation = known[0]
        else:
            attributes: dict[str, str | int] = {
                "swarmnet.key.scope": scope.meta.id,
                "swarmnet.key.epoch": max(each.number for each in scope.epochs),
                "swarmnet.key.reason": scope.reason,
            }
            rotation = self._tracer.start_span(
                "key rotation", Context(), start_time=at_ns, attributes=attributes
            )
        within = set_span_in_context(rotation)
        step = self._tracer.start_span(_STEPS[scope.phase], within, start_time=at_ns)
        self._open[scope.meta.id] = rotation, step

    def _end(self, scope: types.KeyScope, at_ns: int, *, whole: bool) -> None:
        if (known := self._open.get(scope.meta.id)) is None:
            return
        rotation, step = known
        step.end(at_ns)
        if whole:
            rotation.end(at_ns)
            del self._open[scope.meta.id]
