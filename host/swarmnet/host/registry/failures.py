"""The failures of registry requests: which are worth repeating, and how to explain them."""

from __future__ import annotations

import json
import re
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from email.utils import mktime_tz, parsedate_tz
from typing import Final

import requests

from swarmnet.host.registry import settings

_MAX_REASON_CHARS: Final = 250
_MAX_RETRY_AFTER_S: Final = 3600.0


class Temporary(ValueError):
    """A failure that may pass. `retry_after_s` is the pause that the server asks for."""

    def __init__(self, message: str, retry_after_s: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s


def retry_after(headers: Mapping[str, str]) -> float:
    """Return the seconds that Retry-After asks for, or 0. A date is compared with the server's clock."""
    value = headers.get("Retry-After", "")
    try:
        if until := parsedate_tz(value):
            now = parsedate_tz(headers.get("Date", ""))
            seconds = mktime_tz(until) - (mktime_tz(now) if now else time.time())
        else:
            seconds = float(value)
    except (ValueError, OverflowError):
        return 0.0
    return min(seconds, _MAX_RETRY_AFTER_S) if seconds > 0 else 0.0


def reason_in(body: bytes, secrets: Iterable[str]) -> str:
    """Return the reason in an error's body as one short, printable line, without secrets or URL queries."""
    text = body.decode(errors="replace").strip()
    if text.startswith("<"):  # the rest of an object store's error repeats the request's signature
        found = re.search(r"<(?:title|message)>([^<]*)", text, re.IGNORECASE)
        text = found[1] if found else ""
    elif text.startswith("{"):
        keys = ("message", "details", "error_description", "error", "code")
        try:
            document = json.loads(text)
            errors = document.get("errors") or [document]
            text = "; ".join(next(filter(None, map(each.get, keys)), "") for each in errors)
        except (ValueError, TypeError, AttributeError, RecursionError):
            text = ""
    for secret in sorted(filter(None, secrets), key=len, reverse=True):
        text = text.replace(secret, "***")
    text = "".join(each if each.isprintable() else " " for each in re.sub(r"\?\S+", "", text))
    return " ".join(text.split())[:_MAX_REASON_CHARS]


@contextmanager
def explained(server: str) -> Iterator[None]:
    """Replace the errors of requests, which may quote a token or a signed URL, with ValueError."""
    try:
        yield
    except requests.RequestException as error:
        cause = _root_cause(error)
        if isinstance(cause, ssl.SSLCertVerificationError):
            raise ValueError(  # noqa: TRY004
                f"the certificate of {server} is not trusted ({cause.verify_message}): save a private CA as "
                f"{settings.certificate_folder(server)}/ca.crt on every node"
            ) from None
        if isinstance(cause, ssl.SSLError):
            advice = f"if it uses HTTP, list it in {settings.INSECURE}"
            raise Temporary(f"TLS with {server} failed ({cause.reason}): {advice}") from None
        if isinstance(cause, OSError) and not isinstance(cause, requests.RequestException):
            raise Temporary(f"cannot reach {server}: {cause.strerror or cause}") from None
        raise Temporary(
            f"the response of {server} is incomplete or malformed ({type(error).__name__})"
        ) from None


def _root_cause(error: BaseException) -> BaseException:
    """Return the socket or TLS error that requests and urllib3 have wrapped."""
    while type(error).__module__.startswith(("requests", "urllib3")):
        if (inner := error.__cause__ or error.__context__) is None:
            break
        error = inner
    return error
