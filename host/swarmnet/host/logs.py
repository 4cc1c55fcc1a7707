"""How the daemons log: one line an event to stderr, as logfmt for people or JSON for machines.

Events are short phrases, everything that varies is a field. Secrets are SecretBytes, whose repr hides them;
tracebacks carry no local variables. What others wrote commands no terminal and begins no line.
"""

from __future__ import annotations

import logging
import sys
from collections import deque
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Final

from swarmnet.core.text.plain import plain
from swarmnet.host.imports import without

with without("rich"):  # for consoles, which daemons do not have: a quarter of what their start takes
    import structlog
    from structlog.typing import Processor

FORMATS: Final = ("logfmt", "json")
LEVELS: Final = ("debug", "info", "warning", "error")
_ALWAYS: Final[Sequence[Processor]] = (
    structlog.contextvars.merge_contextvars,
    structlog.stdlib.add_log_level,
    structlog.processors.TimeStamper(fmt="iso", utc=True),
    structlog.processors.format_exc_info,
)

RECENT_LINES: Final = 500
_MAX_BEHIND: Final = 10_000
"""Lines; who reads more slowly than the process logs misses the oldest."""
_recent: Final[deque[str]] = deque(maxlen=RECENT_LINES)
_listeners: Final[list[tuple[deque[str], Callable[[], object]]]] = []


@contextmanager
def listening(wake: Callable[[], object]) -> Generator[deque[str]]:
    """The last lines that this process logged, to which those to come are added; then `wake` is called, in
    whichever thread logs."""
    lines = deque(_recent, maxlen=_MAX_BEHIND)
    listener = lines, wake
    _listeners.append(listener)
    try:
        yield lines
    finally:
        _listeners.remove(listener)


def _kept(renderer: Processor) -> Processor:
    """Passes each line on to a listener, unchanged."""

    def render(logger: object, name: str, event: structlog.typing.EventDict) -> str:
        line = str(renderer(logger, name, event))
        _recent.append(line)
        for lines, wake in tuple(_listeners):
            lines.append(line)
            wake()
        return line

    return render


def configure(form: str, level: str) -> None:
    """Send structlog and the standard library's logging to stderr. KeyError for another level."""
    threshold = logging.getLevelNamesMapping()[level.upper()]
    renderer = _kept(_renderer(form))
    structlog.configure(
        processors=[*_ALWAYS, renderer],
        wrapper_class=structlog.make_filtering_bound_logger(threshold),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, renderer],
            foreign_pre_chain=_ALWAYS,
        )
    )
    logging.basicConfig(handlers=[handler], level=threshold, force=True)


def _renderer(form: str) -> Processor:
    if form == "json":
        return structlog.processors.JSONRenderer(default=repr)
    logfmt = structlog.processors.LogfmtRenderer(
        key_order=["timestamp", "level", "event"], drop_missing=True, bool_as_flag=False
    )
    return lambda logger, name, event: plain(logfmt(logger, name, event))
