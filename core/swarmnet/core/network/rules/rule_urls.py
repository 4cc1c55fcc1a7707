"""URLs that were typed as rules, and their refusal without repeating a user name or a password.

A password may contain commas, spaces, `@` and `/`, so a list must be checked before it is split. Everything
before the last `@` is treated as secret.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from swarmnet.core.errors import InvalidArgument

WELL_KNOWN_PORTS: Final = {
    "amqp": "5672", "amqps": "5671", "dns": "53/udp", "ftp": "21", "http": "80", "https": "443",
    "imaps": "993", "ldap": "389", "ldaps": "636", "mariadb": "3306", "mongodb": "27017", "mqtt": "1883",
    "mqtts": "8883", "mysql": "3306", "nats": "4222", "ntp": "123/udp", "postgres": "5432",
    "postgresql": "5432", "redis": "6379", "rediss": "6379", "sftp": "22", "smtp": "25", "smtps": "465",
    "ssh": "22", "ws": "80", "wss": "443",
}  # fmt: skip
"""The ports of URL schemes and protocol names, as a rule writes them."""
_AUTHORITY: Final = r"(?P<host>\[[\da-fA-F:.]+\]|[\w.*-]+)(?::(?P<port>\d{1,5}))?(?=[/?#;,\s'\"\]]|\Z)"


def is_url(text: str) -> bool:
    """Report whether `text` contains a URL, or the `USER@HOST` part of one."""
    return "://" in text or "@" in text


def quoted(text: str) -> str:
    """Quote any typed text for a message, or return a placeholder if it may contain a password."""
    return "a URL" if is_url(text) else repr(text)


def url_position(text: str) -> int:
    """Return the position, from 1, of the entry of a list that `url_error` describes."""
    before = text[: _scheme_end(text) if "://" in text else text.rfind("@")]
    return len(f"{before}-".replace(",", " ").split())


def url_error(text: str, form: str, correct: Callable[[str], str]) -> InvalidArgument:
    """Return the error for a text with a URL, which repeats only its host and port.

    `correct` turns HOST[:PORT] into what to write, or raises InvalidArgument; the hint is then `form`.
    """
    cause = "a URL is not allowed here" if "://" in text else "a user name or password is not allowed here"
    with suppress(InvalidArgument):
        if target := _target(text):
            form = correct(target)
    return InvalidArgument(f"{cause} (not shown, as it may contain a password)", hint=f"Write {form}.")


def _scheme_end(text: str) -> int:
    """Return the offset of the `://` before the last `@`, or else of the first one."""
    offset = text.rfind("://", 0, max(text.rfind("@"), 0))
    return offset if offset >= 0 else text.find("://")


def _target(text: str) -> str:
    """Return the URL's HOST[:PORT], or "" if it cannot be told from a secret or lacks a known port."""
    end = _scheme_end(text)
    scheme = re.split(r"[^a-z\d+]", text[:end].lower())[-1].partition("+")[0] if end >= 0 else ""
    user, _, rest = text[end + 3 if end >= 0 else 0 :].rpartition("@")
    if user.endswith("/") or "=" in user.replace(";", "?").partition("?")[2]:  # an @ in a path or a query
        return ""
    if (match := re.match(_AUTHORITY, rest)) is None:
        return ""
    host, port = match["host"], match["port"] or WELL_KNOWN_PORTS.get(scheme)
    if not port:
        return host if end < 0 and "." in host else ""
    return f"{host}:{port}/udp" if scheme == "udp" else f"{host}:{port}"
