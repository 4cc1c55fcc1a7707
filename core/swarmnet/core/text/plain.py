"""Text that others wrote, in a line for people: it commands no terminal, and looks like no other line."""

from __future__ import annotations

import re
from typing import Final

CONTROL: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""What commands a terminal, breaks a line, or turns the direction of what follows."""


def plain(text: str, kept: str = "") -> str:
    """What tasks, workers, images and operators wrote, as text: `\\x1b` for each escape character."""

    def shown(match: re.Match[str]) -> str:
        return match[0] if match[0] in kept else match[0].encode("unicode_escape").decode()

    return CONTROL.sub(shown, text)
