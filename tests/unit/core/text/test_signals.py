"""Parsing of signals in `--stop-signal`, stack files and images."""

import signal

import pytest

from swarmnet.core.text.signals import signal_of


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("SIGQUIT", 3),
        ("quit", 3),
        ("10", 10),
        ("SIGRTMIN+3", signal.SIGRTMIN + 3),
        ("RTMAX", signal.SIGRTMAX),
    ],
)
def test_a_signal_has_a_name_or_a_number(text: str, number: int) -> None:
    assert signal_of(text) == number


@pytest.mark.parametrize("text", ["", "SIG", "NOPE", "0", "99", "-1", "SIG_IGN", "RTMIN+99", "RTMIN+x"])
def test_invalid_signal_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"invalid stop signal|invalid literal"):
        signal_of(text)
