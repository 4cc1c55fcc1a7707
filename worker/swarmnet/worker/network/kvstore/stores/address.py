"""The cluster store's address and credentials, parsed from --cluster-store and --cluster-store-opt."""

from __future__ import annotations

import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text import hostport
from swarmnet.core.text.saved_text import first_line

PORTS: Final = {"etcd": 2379, "zk": 2181, "consul": 8500}
_CA, _CERTIFICATE, _KEY = "kv.cacertfile", "kv.certfile", "kv.keyfile"
_USER, _PASSWORD, _PATH = "kv.user", "kv.passwordfile", "kv.path"
_TTL: Final = "discovery.ttl"
OPTIONS: Final = (_CA, _CERTIFICATE, _KEY, _USER, _PASSWORD, _PATH, _TTL)
"""The accepted options: docker's, plus a user name and password."""
_TTL_S: Final = 15.0
SHORTEST_TTL_S: Final = {"etcd": 2, "zk": 4, "consul": 10}
_LONGEST_TTL_S: Final = 600


@dataclass(frozen=True, slots=True)
class Tls:
    """The PEM files for TLS to the store. The certificate and key are None without a client certificate."""

    root_file: Path
    certificate_file: Path | None = None
    key_file: Path | None = None

    def context(self) -> ssl.SSLContext:
        """Return a client TLS context. Raise InvalidArgument for an invalid certificate or a wrong key."""
        try:
            context = ssl.create_default_context(cafile=self.root_file)
            # Set since Python 3.13. It refuses roots without a key usage extension, as `openssl req -x509`
            # makes them: an upgrade would cut this host from its store. All else is still checked.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
            if self.certificate_file is not None:
                context.load_cert_chain(self.certificate_file, self.key_file, password=b"")
        except ssl.SSLError as error:
            raise InvalidArgument(
                f"the TLS files for the cluster store cannot be used: {error.reason or error}",
                hint=f"{_CA}, {_CERTIFICATE} and {_KEY} are PEM files; the key has no password.",
            ) from None
        return context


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
    password: SecretBytes = field(default_factory=lambda: SecretBytes(b""))
    ttl_s: float = _TTL_S

    def __str__(self) -> str:
        return f"{self.kind}://{','.join(self.servers)}" + (f"/{self.prefix}" if self.prefix else "")

    @property
    def has_client_certificate(self) -> bool:
        """True if the connection uses TLS with a client certificate."""
        return self.tls is not None and self.tls.certificate_file is not None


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
    user, password = given.get(_USER, ""), _read(given, _PASSWORD)
    if bool(user) != bool(password) and not (password and kind == "consul"):  # a Consul token needs no user
        raise InvalidArgument(
            f"{_USER} and {_PASSWORD} must be given together", hint="The password is the file's first line."
        )
    secret = SecretBytes(first_line(password or b""))
    return StoreAddress(kind, servers, prefix, _tls(given), user, secret, _ttl(given, kind))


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
    root, certificate, key = (_file(given, name) for name in (_CA, _CERTIFICATE, _KEY))
    if root is None and certificate is None and key is None:
        return None
    if root is None or (certificate is None) != (key is None):
        raise InvalidArgument(
            f"TLS to the cluster store needs {_CA}, and {_CERTIFICATE} and {_KEY} together",
            hint="Without a root certificate the store cannot be authenticated.",
        )
    tls = Tls(root, certificate, key)
    tls.context()
    return tls


def _file(given: Mapping[str, str], name: str) -> Path | None:
    """Return the absolute path that a file option names, which must be readable; None if unset."""
    return Path(given[name]).absolute() if _read(given, name) is not None else None


def _read(given: Mapping[str, str], name: str) -> bytes | None:
    if name not in given:
        return None
    try:
        return Path(given[name]).read_bytes()
    except OSError as error:
        raise InvalidArgument(
            f"cannot read {given[name]}: {error.strerror}", hint=f"Check the option {name}."
        ) from None


def _ttl(given: Mapping[str, str], kind: str) -> float:
    text, shortest = given.get(_TTL, str(round(_TTL_S))), SHORTEST_TTL_S[kind]
    if not (text.isascii() and text.isdecimal() and shortest <= int(text) <= _LONGEST_TTL_S):
        raise InvalidArgument(
            f"invalid {_TTL} {text!r} for the cluster store",
            hint=f"Give seconds from {shortest} to {_LONGEST_TTL_S}.",
        )
    return float(text)
