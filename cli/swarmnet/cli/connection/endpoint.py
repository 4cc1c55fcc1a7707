"""Daemon addresses and client credential paths.

unix:///run/swarmnet/manager.sock    a daemon on this host, root only
10.0.0.1:2377,10.0.0.2:2377          managers, over mutual TLS
"""

from typing import NamedTuple

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import MANAGER_PORT
from swarmnet.core.text import hostport
from swarmnet.core.text.saved_text import unindented


class Credentials(NamedTuple):
    """Paths of three PEM files: the swarm's root certificate, a client certificate and its key."""

    root: str
    certificate: str
    key: str


def credentials_in(folder: str) -> Credentials:
    """Return the paths of the files that `swarmnet swarm credentials` writes to a directory."""
    return Credentials(f"{folder}/ca.pem", f"{folder}/cert.pem", f"{folder}/key.pem")


def has_multiple_roots(credentials: Credentials) -> bool:
    """Report whether the root certificate file contains more than one certificate."""
    return read_pem(credentials.root).count(b"-----BEGIN CERTIFICATE-----") > 1


class Endpoint(NamedTuple):
    """A daemon's address: a unix socket `path`, or a `host` and `port`."""

    path: str = ""
    host: str = ""
    port: int = MANAGER_PORT

    def __str__(self) -> str:
        if self.path:
            return f"unix://{self.path}"
        return hostport.join(self.host, self.port)


def parse_endpoints(text: str) -> tuple[Endpoint, ...]:
    """Parse `unix:///path` or `host[:port][,host[:port]...]`. Raise InvalidArgument for anything else."""
    endpoints = tuple(parse_endpoint(each.strip()) for each in text.split(","))
    if len(endpoints) > 1 and any(each.path for each in endpoints):
        raise _bad_host(text)
    return endpoints


def parse_endpoint(text: str, default_port: int = MANAGER_PORT) -> Endpoint:
    if text.startswith("unix://"):
        path = text.removeprefix("unix://")
        if not path.startswith("/"):
            raise _bad_host(text)
        return Endpoint(path=path)
    try:
        host, port = hostport.split(text.removeprefix("tcp://"), default_port)
    except InvalidArgument:
        raise _bad_host(text) from None
    return Endpoint(host=host, port=port)


def _bad_host(text: str) -> InvalidArgument:
    return InvalidArgument(
        f"invalid host {text!r}",
        hint="Give -H/--host or SWARMNET_HOST as unix:///run/swarmnet/manager.sock "
        "or as a comma-separated list of HOST:2377.",
    )


def read_pem(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return unindented(file.read())
    except OSError as error:
        raise InvalidArgument(
            f"cannot read {path}: {error.strerror}",
            hint="Check SWARMNET_CACERT, SWARMNET_CERT and SWARMNET_KEY.",
        ) from None
