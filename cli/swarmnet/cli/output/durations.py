"""Parsing of durations and timestamps (`1m30s`), and human-readable formatting (`5 minutes ago`)."""

import re
import time
from typing import TYPE_CHECKING, Final

import click

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text.quantities import duration_ns

if TYPE_CHECKING:
    from google.protobuf.duration_pb2 import Duration
    from google.protobuf.timestamp_pb2 import Timestamp

# For each unit: the limit in hours below which it is used, its length in hours, and its name.
_COARSE: Final = (
    (48, 1, "hours"),
    (14 * 24, 24, "days"),
    (60 * 24, 7 * 24, "weeks"),
    (2 * 365 * 24, 30 * 24, "months"),
)
_YEAR_H: Final = 365 * 24


def parse_duration_ns(text: str) -> int:
    """Parse a duration such as `1m30s` into nanoseconds. Raise InvalidArgument if it is invalid."""
    if (duration := duration_ns(text)) is None:
        raise InvalidArgument(
            f"invalid duration {text!r}", hint="Write a number and a unit, for example 500ms, 10s, 5m or 12h."
        )
    return duration


def parse_duration(text: str) -> Duration:
    """Parse a duration such as `1m30s` into a protobuf Duration. Raise InvalidArgument if it is invalid."""
    from google.protobuf.duration_pb2 import Duration

    duration = Duration()
    duration.FromNanoseconds(parse_duration_ns(text))
    return duration


def parse_time(text: str, now_s: float) -> Timestamp:
    """Parse a time as docker does: RFC 3339 (UTC by default), Unix seconds, or a duration before `now_s`.

    Raise InvalidArgument for anything else.
    """
    from datetime import UTC, datetime

    from google.protobuf.timestamp_pb2 import Timestamp

    moment = Timestamp()
    try:
        if re.fullmatch(r"\d+(\.\d{1,9})?", text):
            whole, _, fraction = text.partition(".")
            moment.FromNanoseconds(int(whole) * 10**9 + int(fraction.ljust(9, "0") or 0))
        elif (before := duration_ns(text)) is not None:
            moment.FromNanoseconds(int(now_s * 1e9) - before)
        else:
            at = datetime.fromisoformat(text)
            moment.FromDatetime(at if at.tzinfo is not None else at.replace(tzinfo=UTC))
    except (ValueError, OverflowError, InvalidArgument) as error:
        raise InvalidArgument(
            f"invalid time {text!r}",
            hint="Use RFC 3339 (2026-11-25T17:00:00Z), Unix seconds, or a relative time (10m, 1h30m).",
        ) from error
    return moment


def duration_option(_: click.Context, option: click.Parameter, text: str | None) -> Duration | None:
    """Parse the value of a duration option. Use as a click `callback`."""
    if text is None:
        return None
    try:
        return parse_duration(text)
    except InvalidArgument as error:
        raise InvalidArgument(f"{error.message} for {option.opts[-1]}", hint=error.hint) from None


def now_s() -> float:
    """Return the current Unix time."""
    return time.time()


def human_duration(seconds: float) -> str:
    """Format a duration approximately: `Less than a second`, `5 seconds`, `About an hour`, `3 days`."""
    whole = int(seconds)
    if whole < 1:
        return "Less than a second"
    if whole < 60:
        return "1 second" if whole == 1 else f"{whole} seconds"
    if (minutes := whole // 60) < 60:
        return "About a minute" if minutes == 1 else f"{minutes} minutes"
    hours = int(whole / 3600 + 0.5)
    if hours == 1:
        return "About an hour"
    for limit, size, unit in _COARSE:
        if hours < limit:
            return f"{hours // size} {unit}"
    return f"{hours // _YEAR_H} years"


def ago(at: Timestamp, now: float | None = None) -> str:
    """Format a past time as `5 seconds ago`. Return an empty string if it is unset."""
    if not at.seconds:
        return ""
    text = human_duration((now_s() if now is None else now) - at.ToNanoseconds() / 1e9)
    return f"{text[0].lower()}{text[1:]} ago" if text[0] in "LA" else f"{text} ago"


def until(at: Timestamp, now: float | None = None) -> str:
    """Format a future time as `in 11 hours`, or `now` if it has passed. Return an empty string if unset."""
    if not at.seconds:
        return ""
    left_s = at.ToNanoseconds() / 1e9 - (now_s() if now is None else now)
    if left_s < 1:
        return "now"
    text = human_duration(left_s)
    return f"in {text[0].lower()}{text[1:]}"


def rfc3339(at: Timestamp) -> str:
    """Format a time as RFC 3339 in UTC. Return an empty string if it is unset."""
    return at.ToJsonString() if at.seconds else ""
