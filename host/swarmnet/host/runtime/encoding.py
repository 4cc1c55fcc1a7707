"""UTF-8 for all text, regardless of the locale, as in docker."""

import io
import os
import sys


def ensure_utf8_mode() -> None:
    """Re-execute this program in Python's UTF-8 mode if the locale uses another encoding.

    Otherwise arguments, environment variables, output and file names would use that encoding.
    """
    if sys.platform == "win32":  # only redirected streams use the locale there
        for stream in (sys.stdin, sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors=stream.errors)
    elif sys.getfilesystemencoding() != "utf-8":
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])  # noqa: S606  no shell wanted
