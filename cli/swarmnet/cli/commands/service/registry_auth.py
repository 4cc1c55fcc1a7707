"""`--with-registry-auth`: read registry credentials from docker's config.json or its credential helpers.

See https://docs.docker.com/reference/cli/docker/login/.
"""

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
"""The key under which docker stores Docker Hub credentials."""
_IS_TOKEN: Final = "<token>"  # noqa: S105 - the username by which helpers mark an identity token
_NOT_FOUND: Final = "credentials not found"
_HELPER_TIMEOUT_S: Final = 30.0


def config_file() -> Path:
    folder = os.environ.get("DOCKER_CONFIG")
    return (Path(folder) if folder else Path.home() / ".docker") / "config.json"


def registry_auth(image: str, file: Path) -> RegistryAuth | None:
    """Return the credentials for the image's registry, or None if there are none.

    Raise FailedPrecondition if the file is unreadable or the credential helper fails.
    """
    try:
        config = json.loads(file.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise _unreadable(file, error) from None
    registry = registry_of(image)
    server = _HUB if registry == DOCKER_HUB else registry
    if helper := config.get("credHelpers", {}).get(server) or config.get("credsStore"):
        return _query_helper(helper, server)
    for name, entry in config.get("auths", {}).items():
        if name == server or _host(name) == registry:
            try:
                return _read(entry)
            except ValueError as error:
                raise _unreadable(file, error) from None
    return None


def _host(name: str) -> str:
    """Return the host of a registry entry. Older files contain URLs such as `https://registry.example/v2/`."""
    return name.partition("://")[2].partition("/")[0] or name


def _read(entry: Mapping[str, Any]) -> RegistryAuth | None:
    user, _, password = b64decode(entry.get("auth", "")).decode().partition(":")
    token = entry.get("identitytoken", "")
    return RegistryAuth(username=user, password=password, identity_token=token) if user or token else None


def _query_helper(helper: str, server: str) -> RegistryAuth | None:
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
        if done.returncode and _NOT_FOUND in done.stdout:
            return None
        credentials = json.loads(done.stdout) if not done.returncode else {}
    except (OSError, ValueError, subprocess.TimeoutExpired) as error:
        raise _helper_failed(program, server, type(error).__name__) from None
    if done.returncode:
        raise _helper_failed(program, server, f"status {done.returncode}")
    user, secret = credentials.get("Username", ""), credentials.get("Secret", "")
    if user == _IS_TOKEN:
        return RegistryAuth(identity_token=secret)
    return RegistryAuth(username=user, password=secret)


def _unreadable(file: Path, error: Exception) -> FailedPrecondition:
    """Return the error for an unreadable file. It omits the cause's text, which could quote credentials."""
    return FailedPrecondition(
        f"cannot read {file}: {type(error).__name__}",
        hint="Recreate it with `docker login`, or omit --with-registry-auth.",
    )


def _helper_failed(program: str, server: str, why: str) -> FailedPrecondition:
    return FailedPrecondition(
        f"cannot get credentials for {server} from {program}: {why}",
        hint="Run `docker login`, or omit --with-registry-auth.",
    )
