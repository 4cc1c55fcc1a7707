"""Failures that other programs report only as text: the Docker engine, etcd and gRPC."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

RETRY_TOKEN: Final = "[swarmnet:retry]"  # noqa: S105
"""Marks a driver's error that a later start may overcome. The engine records nothing but the error's text."""
_RETRY_TEXTS_0_5: Final = (
    "the swarm network is not ready",
    "Then start the container again; one that ran before and has a restart policy starts by itself",
)


def docker_failed_in_driver(error: str, plugins: Iterable[str]) -> bool:
    """Report whether a container's recorded error says that the plugins were absent or asked for a retry."""
    signs = [RETRY_TOKEN, *_RETRY_TEXTS_0_5]
    for name in plugins:
        signs += f"{name}.sock", f'plugin "{name}" not found'
    return any(each in error for each in signs)


def docker_lacks_network_owner(error: str) -> bool:
    return "cannot join network" in error


def docker_refuses_api_version(message: str) -> bool:
    return "client version" in message


def etcd_lease_expired(details: str) -> bool:
    return "requested lease not found" in details


def etcd_token_expired(details: str) -> bool:
    return "invalid auth token" in details or "revision of auth store is old" in details


def grpc_never_connected(details: str) -> bool:
    return "failed to connect to all addresses" in details
