"""The registry credentials in docker's config.json, which DOCKER_AUTH_CONFIG holds in the same format.

As in docker, the case of a field's name does not matter, and null stands for a missing field. Errors are
ValueError, and name a line or a field but never a value.
"""

import json
from base64 import b64decode
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from swarmnet.api.v1.types_pb2 import RegistryAuth
from swarmnet.core.orchestrator.registries import DOCKER_HUB_NAMES

_HUB: Final = "https://index.docker.io/v1/"
"""The key under which docker stores Docker Hub credentials."""


@dataclass(frozen=True, slots=True)
class Section:
    """A JSON object, and the path of field names that leads to it, such as `auths.HOST.`."""

    fields: Mapping[str, Any] = field(repr=False)
    path: str = ""

    @classmethod
    def of(cls, value: object, name: str) -> Section:
        if value is not None and not isinstance(value, dict):
            raise ValueError(f"{name or 'its content'} must be a JSON object")
        return cls(value or {}, name and f"{name}.")

    def section(self, name: str) -> Section:
        return Section.of(self._get(name), self.path + name)

    def text(self, name: str) -> str:
        value = self._get(name)
        if value is None:
            return ""
        if not isinstance(value, str):
            raise ValueError(f"{self.path}{name} must be a string")  # noqa: TRY004
        return value.encode(errors="replace").decode()  # JSON allows half of a surrogate pair

    def has(self, name: str) -> bool:
        return self._get(name) is not None

    def _get(self, name: str) -> object:
        return {key.lower(): value for key, value in self.fields.items()}.get(name.lower())


def parse(text: str) -> Section:
    try:
        return Section.of(json.loads(text) if text.strip() else None, "")
    except json.JSONDecodeError as error:
        why = error.msg.removesuffix(" at")
        raise ValueError(f"line {error.lineno}, column {error.colno} is not valid JSON ({why})") from None
    except RecursionError:
        raise ValueError("its content is nested too deeply") from None


def server_of(registry: str) -> str:
    """Return the name under which `docker login` stores a registry's credentials."""
    return _HUB if registry in DOCKER_HUB_NAMES else registry


def helper_for(config: Section, registry: str) -> str:
    """Return the name of the registry's credential helper, or "" if its credentials are in `auths`."""
    helpers, server = config.section("credHelpers"), server_of(registry)
    # An empty name exempts the registry from credsStore.
    return helpers.text(server) if helpers.has(server) else config.text("credsStore")


def stored_auth(config: Section, registry: str) -> RegistryAuth | None:
    for entry in _entries(config, registry):
        user, password = _login_in(entry)
        token = entry.text("identitytoken")
        if user or token:
            return RegistryAuth(username=user, password=password, identity_token=token)
    return None


def has_registry_token(config: Section, registry: str) -> bool:
    """Report whether the registry's entry has a bearer token, which the API cannot carry."""
    return any(entry.has("registrytoken") for entry in _entries(config, registry))


def _entries(config: Section, registry: str) -> Iterator[Section]:
    """Yield the registry's entries in `auths`, starting with the one that `docker login` renews."""
    auths, server = config.section("auths"), server_of(registry)
    hosts = DOCKER_HUB_NAMES if server == _HUB else (registry.lower(),)
    for name in sorted(auths.fields, key=lambda each: each != server):
        if _host(name) in hosts:
            yield Section.of(auths.fields[name], f'auths."{name}"')


def _host(name: str) -> str:
    """Return the host of a registry entry. Older files contain URLs such as `https://registry.example/v2/`."""
    return name.rpartition("://")[2].partition("/")[0].lower()


def _login_in(entry: Section) -> tuple[str, str]:
    encoded = "".join(entry.text("auth").split())  # `base64` wraps its lines
    if not encoded:
        return entry.text("username"), entry.text("password")
    try:
        user, password = b64decode(encoded, validate=True).decode().split(":", 1)
    except ValueError:
        raise ValueError(f"{entry.path}auth must be USER:PASSWORD in base64") from None
    return user, password.rstrip("\0\r\n")  # `echo USER:PASSWORD | base64` includes a newline
