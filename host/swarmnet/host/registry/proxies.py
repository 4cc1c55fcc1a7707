"""The proxy for a registry request, from HTTPS_PROXY, HTTP_PROXY, ALL_PROXY and NO_PROXY.

NO_PROXY has the forms that Docker reads (https://pkg.go.dev/golang.org/x/net/http/httpproxy#Config), several
of which requests and urllib ignore.
"""

import os
import re
from base64 import b64encode
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Final
from urllib.parse import quote, unquote, unquote_to_bytes, urlsplit

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text import hostport
from swarmnet.host.registry import settings

# The login ends at the last @, so that no part of a password with #, / or ? is taken for the host.
_URL: Final = re.compile(
    r"(?:(?P<scheme>[a-z][a-z0-9]*)://)?(?:(?P<login>.*)@)?"
    r"(?P<address>(?:[\w.-]+|\[[\w:.%]+\])(?::(?P<port>[0-9]{1,5}))?)(?:/[^@]*)?",
    re.IGNORECASE,
)
_SCHEMES: Final = ("http", "https", "socks4", "socks4a", "socks5", "socks5h")
_MAX_PORT: Final = 65535


@dataclass(frozen=True, slots=True)
class Proxy:
    """The proxy that `variable` names. `address` is empty if the value is malformed.

    `login` is USER:PASSWORD as written, or empty. Only `str` is safe to display.
    """

    variable: str
    scheme: str = ""
    address: str = ""
    login: str = field(default="", repr=False)

    def __str__(self) -> str:
        return f"the proxy {self.address} ({self.variable})" if self.address else f"the proxy {self.variable}"

    @property
    def url(self) -> str:
        login = f"{quote(os.fsencode(self.login), safe=':%')}@" if self.login else ""
        return f"{self.scheme}://{login}{self.address}"

    @property
    def basic_login(self) -> str:
        """The login in base64, for basic authentication."""
        user, _, password = os.fsencode(self.login).partition(b":")
        return b64encode(unquote_to_bytes(user + b":" + password)).decode() if user else ""

    @property
    def secrets(self) -> list[str]:
        """The forms in which an error page could repeat the password."""
        password = self.login.partition(":")[2]
        return [password, unquote(password), self.basic_login]


def proxy_for(url: str) -> Proxy | None:
    """Return the proxy for a URL, or None if the request goes directly."""
    parts = urlsplit(url)
    if settings.is_loopback(parts.netloc):
        return None
    for name in (f"{parts.scheme}_proxy", "all_proxy"):
        variables = _spellings_of(name)
        if variables and (value := os.environ[variables[0]].strip()):
            port = parts.port or (443 if parts.scheme == "https" else 80)
            return None if _is_exempt(parts.hostname or "", port) else _parse(variables[0], value)
    return None


def with_proxy(server: str, proxy: Proxy | None) -> str:
    """Return a server's name for a message about a failure that its proxy may have caused."""
    return f"{server} through {proxy}" if proxy else server


def _spellings_of(name: str) -> list[str]:
    """Return the variables that are set with this name. The one in lower case counts, and comes first."""
    return sorted((each for each in os.environ if each.lower() == name), reverse=True)


def _parse(variable: str, value: str) -> Proxy:
    found = _URL.fullmatch(value)
    if found is None:
        return Proxy(variable)
    scheme = (found["scheme"] or "http").lower()
    if scheme not in _SCHEMES or int(found["port"] or 0) > _MAX_PORT:
        return Proxy(variable)
    return Proxy(variable, scheme, found["address"], found["login"] or "")


def _is_exempt(host: str, port: int) -> bool:
    values = (os.environ[each] for each in _spellings_of("no_proxy"))
    entries = next(filter(None, values), "").lower().replace(",", " ").split()
    return any(_covers(each, host.removesuffix("."), port) for each in entries)


def _covers(entry: str, host: str, port: int) -> bool:
    """Report whether an entry of NO_PROXY covers a server. Other programs' forms cover none."""
    if entry == "*" or _contains(entry, host):
        return True
    try:
        name, only_port = hostport.split(entry, port)
    except InvalidArgument:
        return False
    if only_port != port:
        return False
    name = name.removesuffix(".")
    if name.startswith("*."):
        return host.endswith(name.removeprefix("*"))
    domain = name.lstrip(".")
    return host == domain or host.endswith(f".{domain}") or _contains(name, host)


def _contains(subnet: str, host: str) -> bool:
    """Report whether the host is an IP address in a subnet, or equal to an address in any spelling."""
    try:
        return ip_address(host) in ip_network(subnet, strict=False)
    except ValueError:
        return False
