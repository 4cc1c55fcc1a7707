"""The cluster store's address and credentials, parsed from --cluster-store and --cluster-store-opt."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.text import hostport
from swarmnet.worker.network.kvstore.stores.credentials import (
    CA,
    CERTIFICATE,
    KEY,
    PASSWORD,
    Credentials,
    PasswordFile,
    Tls,
    read_file,
)

PORTS: Final = {"etcd": 2379, "zk": 2181, "consul": 8500}
_USER, _PATH = "kv.user", "kv.path"
_TTL: Final = "discovery.ttl"
OPTIONS: Final = (CA, CERTIFICATE, KEY, _USER, PASSWORD, _PATH, _TTL)
"""The accepted options: docker's, plus a user name and password."""
_TTL_S: Final = 15.0
SHORTEST_TTL_S: Final = {"etcd": 2, "zk": 4, "consul": 10}
_LONGEST_TTL_S: Final = 600


@dataclass(frozen=True, slots=True)
class StoreAddress:
    """The location of a cluster store and the credentials for it.

    `servers` are host:port, `prefix` has no outer slashes, and `ttl_s` is the lifetime of a host's lease.
    """

    kind: str
    servers: tuple[str, ...]
    prefix: str
    tls: Tls | None = None
    user: str = ""
    password_file: PasswordFile | None = None
    ttl_s: float = _TTL_S

    def __str__(self) -> str:
        return f"{self.kind}://{','.join(self.servers)}" + (f"/{self.prefix}" if self.prefix else "")

    @property
    def has_client_certificate(self) -> bool:
        """True if the connection uses TLS with a client certificate."""
        return self.tls is not None and self.tls.certificate_file is not None

    @property
    def key_prefix(self) -> str:
        """The start of all keys of all formats, on which a host needs its permissions."""
        return f"{self.prefix}/swarmnet/".lstrip("/")

    @property
    def password_path(self) -> str:
        return str(self.password_file.path) if self.password_file is not None else ""

    def load_credentials(self) -> Credentials:
        """Read the credential files as they are now. Raise InvalidArgument for an unusable one."""
        passwords = self.password_file.load() if self.password_file is not None else ()
        return Credentials(self.tls.load() if self.tls is not None else None, passwords)


def parse(url: str, options: Sequence[str]) -> StoreAddress:
    """Parse a store URL and its options.

    Raise InvalidArgument for a malformed URL, an unknown option or an unreadable file.
    """
    kind, separator, rest = url.partition("://")
    where, _, path = rest.partition("/")
    if not separator or kind not in PORTS or not where:
        raise InvalidArgument(
            f"invalid cluster store {url!r}", hint="Example: --cluster-store etcd://192.0.2.1:2379/prefix"
        )
    servers = tuple(hostport.with_port(each, PORTS[kind]) for each in where.split(","))
    given = _parse_options(options)
    prefix = (path or given.get(_PATH, "")).strip("/")
    if any(not part or part in (".", "..") for part in prefix.split("/")) and prefix:
        raise InvalidArgument(f"invalid prefix {prefix!r} of the cluster store", hint="Example: prod/net")
    user = given.get(_USER, "")
    password_file = PasswordFile.open(Path(given[PASSWORD]).absolute()) if PASSWORD in given else None
    password = password_file is not None and len(password_file.at_start) > 0
    if bool(user) != bool(password) and not (password and kind == "consul"):  # a Consul token needs no user
        raise InvalidArgument(
            f"{_USER} and {PASSWORD} must be given together", hint="The password is the file's first line."
        )
    return StoreAddress(kind, servers, prefix, _tls(given), user, password_file, _ttl(given, kind))


def _parse_options(options: Sequence[str]) -> dict[str, str]:
    values = {}
    for option in options:
        key, separator, value = option.partition("=")
        if key not in OPTIONS or not separator or not value:
            raise InvalidArgument(
                f"unknown option {option!r} for the cluster store",
                hint=f"Known options: {', '.join(OPTIONS)}.",
            )
        values[key] = value
    return values


def _tls(given: Mapping[str, str]) -> Tls | None:
    root, certificate, key = (_file(given, name) for name in (CA, CERTIFICATE, KEY))
    if root is None and certificate is None and key is None:
        return None
    if root is None or (certificate is None) != (key is None):
        raise InvalidArgument(
            f"TLS to the cluster store needs {CA}, and {CERTIFICATE} and {KEY} together",
            hint="Without a root certificate the store cannot be authenticated.",
        )
    tls = Tls(root, certificate, key)
    tls.context()
    return tls


def _file(given: Mapping[str, str], name: str) -> Path | None:
    """Return the absolute path that a file option names, which must be readable; None if unset."""
    if name not in given:
        return None
    read_file(Path(given[name]), name)
    return Path(given[name]).absolute()


def _ttl(given: Mapping[str, str], kind: str) -> float:
    text, shortest = given.get(_TTL, str(round(_TTL_S))), SHORTEST_TTL_S[kind]
    if not (text.isascii() and text.isdecimal() and shortest <= int(text) <= _LONGEST_TTL_S):
        raise InvalidArgument(
            f"invalid {_TTL} {text!r} for the cluster store",
            hint=f"Give seconds from {shortest} to {_LONGEST_TTL_S}.",
        )
    return float(text)
