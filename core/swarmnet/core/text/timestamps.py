"""Conversion between seconds and protobuf's Timestamp and Duration, with microsecond precision."""

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp


def stamp(seconds: float) -> Timestamp:
    """Convert Unix seconds to a Timestamp."""
    timestamp = Timestamp()
    timestamp.FromMicroseconds(round(seconds * 1e6))
    return timestamp


def seconds(of: Timestamp | Duration) -> float:
    """Convert a Timestamp to Unix seconds, or a Duration to seconds."""
    return of.ToMicroseconds() / 1e6


def duration(seconds: float) -> Duration:
    duration = Duration()
    duration.FromMicroseconds(round(seconds * 1e6))
    return duration
