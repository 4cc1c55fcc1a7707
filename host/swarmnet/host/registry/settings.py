"""A host's settings for image registries.

They are environment variables, like those for proxies, so that both daemons and their subprocesses share
them.
"""

from __future__ import annotations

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


def server_of(image: str) -> str:
    """Return the host[:port] that serves an image. Raise FailedPrecondition if this host may not use it."""
    registry = registry_of(image)
    if registry in DOCKER_HUB_NAMES:
        registry = os.environ.get(MIRROR, "").rpartition("://")[2].rstrip("/") or DOCKER_HUB
        if "/" in registry or "@" in registry:
            raise FailedPrecondition(f"{MIRROR} must have the form HOST[:PORT]")
    if ALLOWED in os.environ and not _is_listed(registry, ALLOWED):
        raise FailedPrecondition(f"the registry {registry} is not in {ALLOWED}")
    return _DOCKER_HUB_SERVER if registry == DOCKER_HUB else registry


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
