"""Traces: off they cost nothing, on they tell names and never contents."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise

import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import NoOpTracer

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, NotFound
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Event
from swarmnet.host.daemon.tracing import Tracing
from swarmnet.manager.network.rotation_spans import RotationSpans
from swarmnet.manager.store import Store

ASKED = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:1"}


@pytest.fixture
def told() -> InMemorySpanExporter:
    return InMemorySpanExporter()


@pytest.fixture
def tracing(told: InMemorySpanExporter) -> Iterator[Tracing]:
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(told))
    made = Tracing()
    made.tracer = provider.get_tracer("test")
    yield made
    provider.shutdown()


@pytest.mark.slow
def test_a_daemon_without_traces_imports_nothing_of_them() -> None:
    code = "import sys; import swarmnet.manager.daemon, swarmnet.manager.main; print(*sys.modules)"
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert "swarmnet.host.daemon.tracing" in ran.stdout.split()
    assert "opentelemetry" not in ran.stdout


def test_asked_for_without_the_extra_it_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry.exporter.otlp.proto.grpc.trace_exporter", None)
    tracing = Tracing()
    tracing.start("swarmnet-manager", {})
    assert tracing.tracer is None
    with pytest.raises(FailedPrecondition, match="is not installed") as refused:
        tracing.start("swarmnet-manager", ASKED)
    assert "swarmnet[otel]" in refused.value.hint


@pytest.mark.parametrize("switch", [{"OTEL_SDK_DISABLED": "true"}, {"OTEL_TRACES_EXPORTER": "none"}])
def test_switched_off_an_endpoint_means_nothing(switch: dict[str, str]) -> None:
    tracing = Tracing()
    tracing.start("swarmnet-manager", ASKED | switch)
    assert tracing.tracer is None


def test_calls_go_on_where_spans_have_no_context() -> None:
    tracing = Tracing()
    tracing.tracer = NoOpTracer()
    with tracing.span("swarmnet.api.v1.Control/GetSecret", Call()):
        assert tracing.here() == ""


class Call:
    """From someone who tells no span."""

    def invocation_metadata(self) -> None:
        return None


def test_a_failed_call_tells_its_reason_and_not_its_words(
    tracing: Tracing, told: InMemorySpanExporter
) -> None:
    with pytest.raises(NotFound), tracing.span("swarmnet.api.v1.Control/GetSecret", Call()):
        raise NotFound("secret db-password not found")
    (span,) = told.get_finished_spans()
    assert (span.name, dict(span.attributes or {})) == (
        "swarmnet.api.v1.Control/GetSecret",
        {"error.type": "NOT_FOUND"},
    )
    assert "db-password" not in span.to_json()


PREPARE, SWITCH, RETIRE = (
    types.ROTATION_PHASE_PREPARE,
    types.ROTATION_PHASE_SWITCH,
    types.ROTATION_PHASE_RETIRE,
)
STABLE = types.ROTATION_PHASE_STABLE


@pytest.mark.parametrize(
    ("phases", "spans"),
    [
        (
            (STABLE, PREPARE, PREPARE, SWITCH, RETIRE, STABLE),
            [("prepare", 1, 3), ("switch", 3, 4), ("retire", 4, 5), ("key rotation", 1, 5)],
        ),
        ((SWITCH, RETIRE, STABLE), [("retire", 1, 2), ("key rotation", 1, 2)]),
        (
            (STABLE, PREPARE, SWITCH, PREPARE),
            [("prepare", 1, 2), ("switch", 2, 3), ("key rotation", 1, 3)],
        ),
    ],
)
def test_a_rotation_is_a_span_with_its_steps_in_it(
    phases: tuple[types.RotationPhase.ValueType, ...],
    spans: list[tuple[str, int, int]],
    tracing: Tracing,
    told: InMemorySpanExporter,
) -> None:
    assert tracing.tracer is not None
    following = RotationSpans(Store(new_state()), tracing.tracer)
    scopes = [
        types.KeyScope(
            meta=types.Meta(id="net", updated_at=Timestamp(seconds=at)),
            phase=phase,
            reason="requested",
            epochs=[types.Epoch(number=7)],
        )
        for at, phase in enumerate(phases)
    ]
    for old, new in pairwise(scopes):
        following.record_change(Event(types.KeyScope, old, new, 1))
    finished = told.get_finished_spans()
    assert [(each.name, each.start_time, each.end_time) for each in finished] == [
        (name, begun * 10**9, ended * 10**9) for name, begun, ended in spans
    ]
    *steps, rotation = finished
    assert {each.parent.span_id for each in steps if each.parent} == {rotation.context.span_id}
    assert dict(rotation.attributes or {})["swarmnet.key.reason"] == "requested"
