"""UTF-8 for all text, regardless of the locale, as in docker."""

from __future__ import annotations

import os
import sys


def ensure_utf8_mode() -> None:
    """Re-execute this program in Python's UTF-8 mode if the locale uses another encoding.

    Otherwise arguments, environment variables, output and file names would use that encoding.
    """
    if sys.getfilesystemencoding() != "utf-8":
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])  # noqa: S606  no shell wanted
