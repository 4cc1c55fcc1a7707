"""Escaping of untrusted text, so that it cannot control a terminal or forge a line of output."""

import re
from typing import Final

CONTROL: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Terminal control characters, line separators, bidirectional overrides and lone surrogates."""


def plain(text: str, kept: str = "") -> str:
    """Replace control characters, except those in `kept`, with escapes such as `\\x1b`."""

    def escape(match: re.Match[str]) -> str:
        return match[0] if match[0] in kept else match[0].encode("unicode_escape").decode()

    return CONTROL.sub(escape, text)
