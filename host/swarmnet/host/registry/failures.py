"""The failures of registry requests: which are worth repeating, and how to explain them."""

import json
import re
import ssl
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from email.utils import mktime_tz, parsedate_tz
from http import HTTPStatus
from typing import Final

import requests

from swarmnet.core.compat import foreign_wording
from swarmnet.host.registry import settings
from swarmnet.host.registry.proxies import Proxy, with_proxy

_MAX_REASON_CHARS: Final = 250
_MAX_RETRY_AFTER_S: Final = 3600.0


class Temporary(ValueError):
    """A failure that may pass. `retry_after_s` is the pause that the server asks for."""

    def __init__(self, message: str, retry_after_s: float = 0.0) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s


class Denied(ValueError):
    """A refusal of the credentials, which new ones may overcome."""


def retry_after(headers: Mapping[str, str]) -> float:
    """Return the seconds that Retry-After asks for, or 0. A date is compared with the server's clock."""
    value = headers.get("Retry-After", "")
    try:
        if until := parsedate_tz(value):
            now = parsedate_tz(headers.get("Date", ""))
            seconds = mktime_tz(until) - (mktime_tz(now) if now else time.time())
        else:
            seconds = float(value)
    except ValueError, OverflowError:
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
        except ValueError, TypeError, AttributeError, RecursionError:
            text = ""
    for secret in sorted(filter(None, secrets), key=len, reverse=True):
        text = text.replace(secret, "***")
    text = "".join(each if each.isprintable() else " " for each in re.sub(r"\?\S+", "", text))
    return " ".join(text.split())[:_MAX_REASON_CHARS]


@contextmanager
def explained(server: str, proxy: Proxy | None) -> Iterator[None]:
    """Replace the errors of requests, which may quote a token or a signed URL, with ValueError."""
    if proxy and not proxy.address:
        raise Temporary(f"{proxy.variable} is malformed: write it as http://[USER:PASSWORD@]HOST:PORT")
    try:
        yield
    except requests.RequestException as error:
        if proxy and (fault := _proxy_fault(error, server, proxy)):
            raise Temporary(fault) from None
        cause, who = _root_cause(error), with_proxy(server, proxy)
        if isinstance(cause, ssl.SSLCertVerificationError):
            failure = Temporary if proxy else ValueError  # the certificate may be the proxy's own
            raise failure(
                f"the certificate of {who} is not trusted ({cause.verify_message}): save a private CA as "
                f"{settings.certificate_folder(server)}/ca.crt on every node"
            ) from None
        if isinstance(cause, ssl.SSLError):
            advice = f"if it uses HTTP, list it in {settings.INSECURE}"
            raise Temporary(f"TLS with {who} failed ({cause.reason}): {advice}") from None
        if isinstance(cause, OSError) and not isinstance(cause, requests.RequestException):
            raise Temporary(f"cannot reach {who}: {cause.strerror or cause}") from None
        raise Temporary(
            f"the response of {who} is incomplete or malformed ({type(error).__name__})"
        ) from None


def proxy_refusal(status: int, server: str, proxy: Proxy) -> str:
    """Explain the HTTP status with which a proxy has answered in place of the server."""
    if status != HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
        return (
            f"{proxy} did not connect to {server} (HTTP status {status}): "
            "check the name and the proxy's rules, or list it in NO_PROXY"
        )
    if proxy.login:
        return f"{proxy} refused its user and password: correct them in {proxy.variable}"
    return f"{proxy} needs a login: write {proxy.variable} as {proxy.scheme}://USER:PASSWORD@{proxy.address}"


def _proxy_fault(error: requests.RequestException, server: str, proxy: Proxy) -> str:
    """Explain a failure that is certainly the proxy's. Return "" for any other."""
    cause = _root_cause(error)
    if isinstance(error, requests.exceptions.InvalidSchema):
        return f"{proxy} uses SOCKS, which is not supported: use an HTTP proxy, or list {server} in NO_PROXY"
    if status := foreign_wording.proxy_tunnel_status(str(cause)):
        return proxy_refusal(status, server, proxy)
    # urllib3 also blames the proxy if the server behind it hangs up.
    if not isinstance(error, requests.exceptions.ProxyError) or isinstance(cause, ConnectionResetError):
        return ""
    if isinstance(cause, ssl.SSLCertVerificationError):
        advice = "add its CA to the host's trusted certificates"
        return f"the certificate of {proxy} is not trusted ({cause.verify_message}): {advice}"
    if isinstance(cause, ssl.SSLError):
        advice = f"if it uses HTTP, begin {proxy.variable} with http://"
        return f"TLS with {proxy} failed ({cause.reason}): {advice}"
    if not isinstance(cause, OSError):
        return ""
    advice = "correct that variable or NO_PROXY for the daemon, and restart it"
    return f"cannot reach {proxy}: {cause.strerror or cause}: {advice}"


def _root_cause(error: BaseException) -> BaseException:
    """Return the socket or TLS error that requests and urllib3 have wrapped."""
    while type(error).__module__.startswith(("requests", "urllib3")):
        # A TLS error in a proxy's tunnel is only an argument of its wrapper.
        wrapped = next((each for each in error.args if isinstance(each, BaseException)), None)
        if (inner := error.__cause__ or error.__context__ or wrapped) is None:
            break
        error = inner
    return error
