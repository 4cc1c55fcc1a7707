"""A host's settings for image registries.

They are environment variables, like those for proxies, so that both daemons and their subprocesses share
them.
"""

import ipaddress
import os
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.orchestrator.registries import DOCKER_HUB, DOCKER_HUB_NAMES, registry_of

ALLOWED: Final = "SWARMNET_ALLOWED_REGISTRIES"
INSECURE: Final = "SWARMNET_INSECURE_REGISTRIES"
MIRROR: Final = "SWARMNET_REGISTRY_MIRROR"
CERTIFICATES: Final = "SWARMNET_REGISTRY_CERTS"
_DOCKER_HUB_SERVER: Final = "registry-1.docker.io"


def sources_of(image: str) -> list[tuple[str, str]]:
    """Return the servers to try for an image, each as host[:port] and a prefix for the repository's path.

    Raise FailedPrecondition if this host may use none.
    """
    entries = [registry_of(image)]
    if entries[0] in DOCKER_HUB_NAMES:
        entries = os.environ.get(MIRROR, "").replace(",", " ").split() or [DOCKER_HUB]
        if any(mark in each for each in entries for mark in "@?#"):
            raise FailedPrecondition(f"{MIRROR} must be a list of HOST[:PORT][/PATH]")
    parts = [f"{each.rpartition('://')[2].rstrip('/')}/".split("/", 1) for each in entries]
    sources = [
        (_DOCKER_HUB_SERVER if server == DOCKER_HUB else server, prefix.removeprefix("v2/"))
        for server, prefix in parts
        if ALLOWED not in os.environ or _is_listed(server, ALLOWED)
    ]
    if not sources:
        raise FailedPrecondition(f"the registry {parts[0][0]} is not in {ALLOWED}")
    return sources


def allows_http(server: str) -> bool:
    return is_loopback(server) or _is_listed(server, INSECURE)


def is_loopback(server: str) -> bool:
    try:
        return ipaddress.ip_address(_host_of(server)).is_loopback
    except ValueError:
        return _host_of(server) == "localhost"


def certificate_folder(server: str) -> Path:
    """Return the directory with a registry's private CAs and client certificate, laid out as for docker."""
    return Path(os.environ.get(CERTIFICATES) or "/etc/docker/certs.d", server)


def _is_listed(server: str, variable: str) -> bool:
    """Report whether a comma-separated variable lists the server. An entry without a port covers any."""
    entries = os.environ.get(variable, "").lower().replace(",", " ").split()
    return server.lower() in entries or _host_of(server) in entries


def _host_of(server: str) -> str:
    try:
        return urlsplit(f"//{server}").hostname or ""
    except ValueError:
        return ""
