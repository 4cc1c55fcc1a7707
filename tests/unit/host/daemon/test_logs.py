"""Untrusted text cannot forge log lines or control a terminal."""

from __future__ import annotations

import json

import pytest

from swarmnet.core.text.plain import CONTROL
from swarmnet.host.daemon.logs import FORMATS, _renderer

HOSTILE = "\x1b]0;title\x07\x1b[2J\r\nlevel=error event=forged\x9b1A\u202eend"


@pytest.mark.parametrize("form", FORMATS)
def test_logged_text_is_one_line_without_control_characters(form: str) -> None:
    line = str(_renderer(form)(None, "", {"event": "image refused", "error": HOSTILE}))
    assert CONTROL.search(line) is None
    if form == "json":
        assert json.loads(line)["error"] == HOSTILE
    else:
        assert r"\x1b]0;title\x07" in line
