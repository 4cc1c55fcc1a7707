"""Parsing of durations and sizes."""

import pytest

from swarmnet.core.text.quantities import duration_ns, size_bytes

S = 10**9


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("1m30s", 90 * S),
        ("1.5h", 5400 * S),
        ("30d", 30 * 24 * 3600 * S),
        ("300ms20us5ns", 300_020_005),
        (".5s", S // 2),
        ("+5.s", 5 * S),
        ("1\u00b5s1\u03bcs", 2000),
        ("0s", 0),
        ("0", 0),
        ("5", None),
        ("", None),
        ("-5s", None),
        ("5s ", None),
        ("\u0665s", None),
        ("106751d", 106751 * 24 * 3600 * S),
        ("106752d", None),
        (f"{10**400}s", None),
    ],
)
def test_durations(text: str, found: int | None) -> None:
    assert duration_ns(text) == found


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("512M", 512 << 20),
        ("1.5g", 3 << 29),
        ("64 MiB", 64 << 20),
        (".5k", 512),
        (".", None),
        ("7b", 7),
        ("7", 7),
        ("1PB", 1 << 50),
        ("lots", None),
        ("-1", None),
        ("1e9", None),
        ("8191p", 8191 << 50),
        ("8192p", None),
        (str(10**400), None),
    ],
)
def test_sizes(text: str, found: int | None) -> None:
    assert size_bytes(text) == found
