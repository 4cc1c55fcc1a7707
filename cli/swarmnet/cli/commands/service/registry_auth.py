"""`--with-registry-auth`: what `docker login` has kept for an image's registry, in docker's own file or with
one of its helpers (https://docs.docker.com/reference/cli/docker/login/)."""

from __future__ import annotations

import json
import os
import subprocess
from base64 import b64decode
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from swarmnet.api.v1.types_pb2 import RegistryAuth
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.orchestrator.registries import DOCKER_HUB, registry_of

_HUB: Final = "https://index.docker.io/v1/"
"""The name under which docker keeps what it knows for its own registry."""
_IS_TOKEN: Final = "<token>"  # noqa: S105 - what helpers say in place of a user's name
_NOTHING: Final = "credentials not found"
_HELPER_TIMEOUT_S: Final = 30.0


def config_file(environment: Mapping[str, str] = os.environ) -> Path:
    folder = environment.get("DOCKER_CONFIG")
    return (Path(folder) if folder else Path.home() / ".docker") / "config.json"


def registry_auth(image: str, file: Path) -> RegistryAuth | None:
    """The credentials for the image's registry, if there are any. FailedPrecondition for a file or helper
    that does not work."""
    try:
        kept = json.loads(file.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise _unreadable(file, error) from None
    registry = registry_of(image)
    server = _HUB if registry == DOCKER_HUB else registry
    if helper := kept.get("credHelpers", {}).get(server) or kept.get("credsStore"):
        return _asked(helper, server)
    for name, entry in kept.get("auths", {}).items():
        if name == server or _host(name) == registry:
            try:
                return _read(entry)
            except ValueError as error:
                raise _unreadable(file, error) from None
    return None


def _host(name: str) -> str:
    """The registry's host. Older files have whole addresses: `https://registry.example/v2/`."""
    return name.partition("://")[2].partition("/")[0] or name


def _read(entry: Mapping[str, Any]) -> RegistryAuth | None:
    user, _, password = b64decode(entry.get("auth", "")).decode().partition(":")
    token = entry.get("identitytoken", "")
    return RegistryAuth(username=user, password=password, identity_token=token) if user or token else None


def _asked(helper: str, server: str) -> RegistryAuth | None:
    program = f"docker-credential-{helper}"
    try:
        done = subprocess.run(
            [program, "get"],
            input=server,
            capture_output=True,
            text=True,
            check=False,
            timeout=_HELPER_TIMEOUT_S,
        )
        if done.returncode and _NOTHING in done.stdout:
            return None
        credentials = json.loads(done.stdout) if not done.returncode else {}
    except (OSError, ValueError, subprocess.TimeoutExpired) as error:
        raise _no_help(program, server, type(error).__name__) from None
    if done.returncode:
        raise _no_help(program, server, f"status {done.returncode}")
    user, secret = credentials.get("Username", ""), credentials.get("Secret", "")
    if user == _IS_TOKEN:
        return RegistryAuth(identity_token=secret)
    return RegistryAuth(username=user, password=secret)


def _unreadable(file: Path, error: Exception) -> FailedPrecondition:
    """The error for a file that cannot be read, without the cause's text, which may have some of the file in
    it."""
    return FailedPrecondition(
        f"cannot read {file}: {type(error).__name__}",
        hint="Make it anew with `docker login`, or leave out --with-registry-auth.",
    )


def _no_help(program: str, server: str, why: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"{program} gave no credentials for {server}: {why}",
        hint="Try `docker login`, or leave out --with-registry-auth.",
    )
