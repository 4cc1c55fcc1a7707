"""Disconnection of lab hosts."""

from unittest.mock import Mock

import pytest

from swarmnet.cli.lab import cables
from swarmnet.core.errors import FailedPrecondition


def test_failed_disconnect_says_where_to_run_it(monkeypatch):
    monkeypatch.setattr(cables.layouts, "ports", lambda *_: {"bridge": "port"})
    monkeypatch.setattr(cables.subprocess, "run", Mock(return_value=Mock(returncode=1)))
    with pytest.raises(FailedPrecondition) as caught:
        cables.disconnect(Mock(), "m1")
    assert "outside `swarmnet lab exec`" in caught.value.hint
