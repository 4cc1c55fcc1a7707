"""OpenTelemetry tracing, enabled by OTEL_EXPORTER_OTLP_ENDPOINT and the swarmnet[otel] extra.

Without the variable, OpenTelemetry is not imported and spans are no-ops. Spans record names, IDs and error
reasons, never a request, a response or an error's text. The current span is propagated to other processes as
W3C Trace Context.
"""

import os
import ssl
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Final, Protocol

from swarmnet.core.errors import FailedPrecondition, SwarmnetError

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer

_VARIABLES: Final = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
_OFF: Final = nullcontext()
TRACEPARENT: Final = "traceparent"
"""The gRPC metadata key that carries the caller's span."""
_CURRENT: Final = ContextVar(TRACEPARENT, default="")


class ServedCall(Protocol):
    def invocation_metadata(self) -> Any: ...


class Tracing:
    """The traces of one process. `tracer` exists once tracing has started and a collector is configured."""

    def __init__(self) -> None:
        self.tracer: Tracer | None = None

    def start(self, daemon: str, environment: Mapping[str, str]) -> None:
        """Start exporting traces if configured. Raise FailedPrecondition if OpenTelemetry is missing."""
        if _is_off(environment) or not any(environment.get(each) for each in _VARIABLES):
            return
        try:
            from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
            from opentelemetry.sdk.resources import Resource
            from opentelemetry.sdk.trace import TracerProvider
            from opentelemetry.sdk.trace.export import BatchSpanProcessor
        except ImportError as error:
            raise FailedPrecondition(
                f"tracing is enabled by {_VARIABLES[0]}, but {error.name} is not installed",
                hint="Run `pip install 'swarmnet[otel]'`, or unset the variable.",
            ) from None
        bundle = ssl.get_default_verify_paths().cafile
        if bundle and "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH" not in environment:
            os.environ.setdefault("OTEL_EXPORTER_OTLP_CERTIFICATE", bundle)  # gRPC ignores the host's CAs
        release = version("swarmnet")
        resource = Resource.create({"service.name": daemon, "service.version": release})
        provider = TracerProvider(resource=resource)
        provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        self.tracer = provider.get_tracer("swarmnet", release)

    def span(self, name: str, call: ServedCall) -> AbstractContextManager[None]:
        """Return a context manager that traces the handling of `call`, as a child of the caller's span."""
        if self.tracer is None:
            return _OFF
        metadata = call.invocation_metadata() or ()
        parent = next((str(value) for key, value in metadata if key == TRACEPARENT), "")
        return _span(self.tracer, name, parent)

    @staticmethod
    def here() -> str:
        """Return the current span's traceparent header for outgoing calls, or an empty string."""
        return _CURRENT.get()


TRACING: Final = Tracing()


def _is_off(environment: Mapping[str, str]) -> bool:
    """Report whether OTEL_SDK_DISABLED or OTEL_TRACES_EXPORTER turns tracing off."""
    disabled = environment.get("OTEL_SDK_DISABLED", "").strip().lower() == "true"
    return disabled or environment.get("OTEL_TRACES_EXPORTER", "").strip().lower() == "none"


@contextmanager
def _span(tracer: Tracer, name: str, parent: str) -> Iterator[None]:
    from opentelemetry.context import Context
    from opentelemetry.trace import StatusCode, set_span_in_context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    propagator = TraceContextTextMapPropagator()
    # Ignore the ambient span: the task that serves this call may have been started by another call.
    span = tracer.start_span(name, propagator.extract({TRACEPARENT: parent}, Context()))
    carrier: dict[str, str] = {}
    propagator.inject(carrier, set_span_in_context(span, Context()))
    token = _CURRENT.set(carrier.get(TRACEPARENT, ""))  # empty if the span is not propagated
    try:
        yield
    except BaseException as error:
        reason = error.reason if isinstance(error, SwarmnetError) else type(error).__name__
        span.set_attribute("error.type", reason)
        span.set_status(StatusCode.ERROR)
        raise
    finally:
        _CURRENT.reset(token)
        span.end()
