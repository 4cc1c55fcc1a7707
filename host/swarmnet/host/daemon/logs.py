"""Logging for the daemons: one line per event on stderr, as logfmt or JSON.

An event is a short fixed phrase; variable data goes into fields. Secrets are SecretBytes, whose repr hides
them, and tracebacks omit local variables. Control characters in untrusted text are neutralized, so they
cannot drive a terminal or forge a line.
"""

import asyncio
import logging
import sys
from collections import deque
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

import structlog
from structlog.typing import Processor

from swarmnet.core.text.plain import plain

FORMATS: Final = ("logfmt", "json")
LEVELS: Final = ("debug", "info", "warning", "error")
_PROCESSORS: Final[Sequence[Processor]] = (
    structlog.contextvars.merge_contextvars,
    structlog.stdlib.add_log_level,
    structlog.processors.TimeStamper(fmt="iso", utc=True),
    structlog.processors.format_exc_info,
)

RECENT_LINES: Final = 500
_MAX_BACKLOG: Final = 10_000
"""The number of lines buffered for a subscriber. A slower reader loses the oldest."""
_recent: Final[deque[str]] = deque(maxlen=RECENT_LINES)
_subscribers: Final[list[tuple[deque[str], Callable[[], object]]]] = []


@contextmanager
def _subscribe(wake: Callable[[], object]) -> Generator[deque[str]]:
    """Yield a queue of the recent lines, to which new lines are appended.

    `wake` is called after each new line, on the thread that logged it.
    """
    lines = deque(_recent, maxlen=_MAX_BACKLOG)
    subscriber = lines, wake
    _subscribers.append(subscriber)
    try:
        yield lines
    finally:
        _subscribers.remove(subscriber)


def _with_subscribers(renderer: Processor) -> Processor:
    """Wrap a renderer so that each line also goes to the recent lines and to all subscribers."""

    def render(logger: object, name: str, event: structlog.typing.EventDict) -> str:
        line = str(renderer(logger, name, event))
        _recent.append(line)
        for lines, wake in tuple(_subscribers):
            lines.append(line)
            wake()
        return line

    return render


def configure(form: str, level: str) -> None:
    """Send structlog and standard library logging to stderr. Raise KeyError for an unknown level."""
    threshold = logging.getLevelNamesMapping()[level.upper()]
    renderer = _with_subscribers(_renderer(form))
    structlog.configure(
        processors=[*_PROCESSORS, renderer],
        wrapper_class=structlog.make_filtering_bound_logger(threshold),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, renderer],
            foreign_pre_chain=_PROCESSORS,
        )
    )
    logging.basicConfig(handlers=[handler], level=threshold, force=True)
    logging.getLogger("grpc._cython.cygrpc").addFilter(_is_worth_logging)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Reject gRPC's traceback for an answer that it could not send because the caller had just given up."""
    import grpc.aio  # late, so that logging alone does not load gRPC

    return not (record.exc_info and isinstance(record.exc_info[1], grpc.aio.InternalError))


def _renderer(form: str) -> Processor:
    if form == "json":
        return structlog.processors.JSONRenderer(default=repr)
    logfmt = structlog.processors.LogfmtRenderer(
        key_order=["timestamp", "level", "event"], drop_missing=True, bool_as_flag=False
    )
    return lambda logger, name, event: plain(logfmt(logger, name, event))


async def log_lines(*, follow: bool) -> AsyncGenerator[str]:
    """Yield this process's recent log lines. With `follow`, keep yielding new ones."""
    logged = asyncio.Event()
    with _subscribe(partial(asyncio.get_running_loop().call_soon_threadsafe, logged.set)) as lines:
        while True:
            while lines:
                yield lines.popleft()
            if not follow:
                return
            logged.clear()
            await logged.wait()
