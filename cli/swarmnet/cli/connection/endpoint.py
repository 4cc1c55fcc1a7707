"""Whom a command asks, and the files that prove who asks.

unix:///run/swarmnet/manager.sock    a daemon on this host, for root
10.0.0.1:2377,10.0.0.2:2377          managers, over mutual TLS
"""

from __future__ import annotations

from typing import NamedTuple

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import MANAGER_PORT
from swarmnet.core.text import hostport


class Credentials(NamedTuple):
    """Files of a client certificate (role swarmnet-client) and of the cluster's root, all PEM."""

    root: str
    certificate: str
    key: str


def credentials_in(folder: str) -> Credentials:
    """The three files that `swarmnet swarm credentials` keeps in a folder."""
    return Credentials(f"{folder}/ca.pem", f"{folder}/cert.pem", f"{folder}/key.pem")


def trusts_several(credentials: Credentials) -> bool:
    """Whether there is more than one root in its file."""
    return read_pem(credentials.root).count(b"-----BEGIN CERTIFICATE-----") > 1


class Endpoint(NamedTuple):
    """A unix socket (`path`) or `host` and `port`."""

    path: str = ""
    host: str = ""
    port: int = MANAGER_PORT

    def __str__(self) -> str:
        if self.path:
            return f"unix://{self.path}"
        return hostport.join(self.host, self.port)


def parse_endpoints(text: str) -> tuple[Endpoint, ...]:
    """`unix:///path` or `host[:port][,host[:port]…]`; InvalidArgument for anything else."""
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
        "or as HOST:2377, several of these separated by commas.",
    )


def read_pem(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError as error:
        raise InvalidArgument(
            f"cannot read {path}: {error.strerror}",
            hint="Check SWARMNET_CACERT, SWARMNET_CERT and SWARMNET_KEY.",
        ) from None
