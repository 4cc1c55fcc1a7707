"""Tracing costs nothing when off, and records names but never contents when on."""

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import grpc
import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import NoOpTracer
from tests.kv.certificates import write_certificates

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, NotFound
from swarmnet.core.schema import new_state
from swarmnet.core.store.state import Event
from swarmnet.host.daemon.tracing import Tracing
from swarmnet.manager.network.rotation_spans import RotationSpans
from swarmnet.manager.store import Store

ENABLED = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:1"}


@pytest.fixture
def exporter() -> InMemorySpanExporter:
    return InMemorySpanExporter()


@pytest.fixture
def tracing(exporter: InMemorySpanExporter) -> Iterator[Tracing]:
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    made = Tracing()
    made.tracer = provider.get_tracer("test")
    yield made
    provider.shutdown()


@pytest.mark.slow
def test_daemon_without_tracing_does_not_import_opentelemetry() -> None:
    code = "import sys; import swarmnet.manager.daemon, swarmnet.manager.main; print(*sys.modules)"
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert "swarmnet.host.daemon.tracing" in ran.stdout.split()
    assert "opentelemetry" not in ran.stdout


@pytest.mark.slow
def test_collector_may_have_a_certificate_from_a_ca_of_the_host(tmp_path) -> None:
    write_certificates(tmp_path, "127.0.0.1")
    exports = []
    export = grpc.unary_unary_rpc_method_handler(lambda request, _: exports.append(request) or b"")
    service = "opentelemetry.proto.collector.trace.v1.TraceService"
    handler = grpc.method_handlers_generic_handler(service, {"Export": export})
    collector = grpc.server(ThreadPoolExecutor(1), [handler])
    pair = tuple((tmp_path / name).read_bytes() for name in ("key.pem", "certificate.pem"))
    port = collector.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
    collector.start()
    code = """import os; from swarmnet.host.daemon.tracing import Tracing
tracing = Tracing(); tracing.start("manager", os.environ); tracing.tracer.start_span("sample").end()"""
    env = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"https://127.0.0.1:{port}", "SSL_CERT_FILE": tmp_path / "root.pem"}
    try:
        subprocess.run([sys.executable, "-c", code], env=env, check=True)
    finally:
        collector.stop(None).wait()
    assert b"sample" in b"".join(exports)


def test_missing_extra_gives_an_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry.exporter.otlp.proto.grpc.trace_exporter", None)
    tracing = Tracing()
    tracing.start("swarmnet-manager", {})
    assert tracing.tracer is None
    with pytest.raises(FailedPrecondition, match="is not installed") as refused:
        tracing.start("swarmnet-manager", ENABLED)
    assert "swarmnet[otel]" in refused.value.hint


@pytest.mark.parametrize("switch", [{"OTEL_SDK_DISABLED": "true"}, {"OTEL_TRACES_EXPORTER": "none"}])
def test_endpoint_is_ignored_when_tracing_is_disabled(switch: dict[str, str]) -> None:
    tracing = Tracing()
    tracing.start("swarmnet-manager", ENABLED | switch)
    assert tracing.tracer is None


def test_calls_work_when_spans_have_no_context() -> None:
    tracing = Tracing()
    tracing.tracer = NoOpTracer()
    with tracing.span("swarmnet.api.v1.Control/GetSecret", Call()):
        assert tracing.here() == ""


class Call:
    """A call without trace metadata."""

    def invocation_metadata(self) -> None:
        return None


def test_failed_call_records_its_reason_but_not_its_message(
    tracing: Tracing, exporter: InMemorySpanExporter
) -> None:
    with pytest.raises(NotFound), tracing.span("swarmnet.api.v1.Control/GetSecret", Call()):
        raise NotFound("secret db-password not found")
    (span,) = exporter.get_finished_spans()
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
def test_rotation_is_a_span_with_a_child_per_phase(
    phases: tuple[types.RotationPhase.ValueType, ...],
    spans: list[tuple[str, int, int]],
    tracing: Tracing,
    exporter: InMemorySpanExporter,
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
    finished = exporter.get_finished_spans()
    assert [(each.name, each.start_time, each.end_time) for each in finished] == [
        (name, begun * 10**9, ended * 10**9) for name, begun, ended in spans
    ]
    *steps, rotation = finished
    assert {each.parent.span_id for each in steps if each.parent} == {rotation.context.span_id}
    assert dict(rotation.attributes or {})["swarmnet.key.reason"] == "requested"
