"""Normalization of a stack file's services to the long syntax, so that files can be merged."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from swarmnet.core.docker.compose.values import Section, flag, labels, number, pairs, text, texts, type_error
from swarmnet.core.docker.env_files import parse_env_file
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.mounts import PROPAGATIONS

Service: TypeAlias = dict[str, Any]
"""A service definition, keyed as in the stack file."""
Normalizer: TypeAlias = Callable[[Any, str], Any]
_PORT: Final = re.compile(
    r"(?:(?P<ip>\d+(?:\.\d+){3}|\[[0-9a-fA-F:]+\]):)?(?:(?P<published>\d+)(?:-(?P<last>\d+))?:)?"
    r"(?P<target>\d+)(?:-(?P<end>\d+))?(?:/(?P<protocol>\w+))?"
)
IGNORED: Final = (
    "build",
    "cgroup_parent",
    "cgroupns_mode",
    "devices",
    "domainname",
    "external_links",
    "ipc",
    "links",
    "mac_address",
    "network_mode",
    "pid",
    "privileged",
    "restart",
    "security_opt",
    "shm_size",
    "tmpfs",
    "userns_mode",
)
"""Keys that docker ignores in stacks."""
DEPRECATED: Final = {
    "container_name": "Setting the container name is not supported.",
    "expose": "Exposing ports is unnecessary - services on the same network can access each other's "
    "containers on any port.",
}


@dataclass(frozen=True, slots=True)
class StackContext:
    """The context in which a stack file is read: its folder, the user's home and the environment variables.

    `read` returns the text of a file that the stack file references, decoded by `saved_text`.
    """

    folder: str
    home: str
    environment: Mapping[str, str]
    read: Callable[[str], str]


def read_service(value: Any, path: str, context: StackContext) -> Service:
    """Return a service definition in the long syntax. Raise InvalidArgument for unknown keys."""
    section, service = Section(value, path), Service()
    files = texts(section.take("env_file"), section.where("env_file"))
    if files or "environment" in section:
        given = pairs(section.take("environment"), section.where("environment"))
        service["environment"] = _environment(files, given, context)
    for name, normalize in _normalizers(context).items():
        if name in section:
            service[name] = normalize(section.take(name), section.where(name))
    section.end()
    return service


def _environment(
    files: list[str], given: dict[str, str | None], context: StackContext
) -> dict[str, str | None]:
    """Merge a service's env files with its `environment` key, which takes precedence.

    A variable without a value takes it from the deploying user's environment.
    """
    variables: dict[str, str | None] = {}
    for file in files:
        for setting in parse_env_file(context.read(file), file):
            name, equals, value = setting.partition("=")
            variables[name] = value if equals else None
    known = context.environment
    return {
        name: known.get(name) if value is None else value for name, value in {**variables, **given}.items()
    }


def _normalizers(context: StackContext) -> Mapping[str, Normalizer]:
    raw: Normalizer = lambda value, path: value  # noqa: E731
    return {
        "image": text,
        "command": _command,
        "entrypoint": _command,
        "labels": labels,
        "networks": _networks,
        "ports": lambda value, path: [port for each in _list(value, path) for port in _ports(each, path)],
        "volumes": lambda value, path: [_volume(each, path, context) for each in _list(value, path)],
        "secrets": _files,
        "configs": _files,
        "deploy": _deploy,
        "healthcheck": _map,
        "logging": _map,
        "sysctls": labels,
        "ulimits": _map,
        "credential_spec": raw,
        "depends_on": raw,
        **dict.fromkeys(("user", "hostname", "working_dir", "stop_signal", "isolation"), text),
        **dict.fromkeys(("stop_grace_period",), text),
        **dict.fromkeys(("init", "read_only", "tty", "stdin_open"), flag),
        **dict.fromkeys(("cap_add", "cap_drop", "dns", "dns_search"), texts),
        "extra_hosts": _hosts,
        **dict.fromkeys((*IGNORED, *DEPRECATED), raw),
    }


def _list(value: Any, path: str) -> list[Any]:
    if value is not None and not isinstance(value, list):
        raise type_error(path, "a list")
    return value or []


def _map(value: Any, path: str) -> dict[str, Any]:
    if value is not None and not isinstance(value, dict):
        raise type_error(path, "a map")
    return value or {}


def _command(value: Any, path: str) -> list[str]:
    """Return a command as a list of arguments. A single string is split by shell rules."""
    if isinstance(value, list):
        return texts(value, path)
    try:
        return shlex.split(text(value, path))
    except ValueError as error:
        raise InvalidArgument(f"{path}: {error}", hint="Close every quote.") from None


def _hosts(value: Any, path: str) -> list[str]:
    if isinstance(value, dict):
        return [f"{name}:{text(address, path)}" for name, address in value.items()]
    return texts(value, path)


def _networks(value: Any, path: str) -> dict[str, dict[str, Any]]:
    if not isinstance(value, dict):
        return {name: {} for name in texts(value, path)}
    networks = {}
    for name, each in value.items():
        section = Section(each, f"{path}.{name}")
        aliases = texts(section.take("aliases"), section.where("aliases"))
        networks[str(name)] = {"aliases": aliases} if aliases else {}
        section.end()
    return networks


def _ports(value: Any, path: str) -> Iterator[dict[str, Any]]:
    if isinstance(value, dict):
        section = Section(value, path)
        yield {
            "target": number(section.take("target"), f"{path}.target"),
            "published": number(section.take("published") or 0, f"{path}.published"),
            "protocol": text(section.take("protocol"), path),
            "mode": text(section.take("mode"), path) or "ingress",
        }
        section.end()
        return
    mapping = text(value, path)
    if (match := _PORT.fullmatch(mapping)) is None:
        raise type_error(path, f"a port mapping such as 8080:80, not {mapping!r}")
    if match["ip"] not in (None, "0.0.0.0", "[::]"):  # noqa: S104
        raise InvalidArgument(
            f"{path}: cannot publish {mapping} on {match['ip']} only: ports listen on all node addresses",
            hint="Remove the address to publish the port everywhere, or remove the port.",
        )
    first, last = int(match["target"]), int(match["end"] or match["target"])
    begin = int(match["published"] or 0)
    if last < first or (match["last"] and int(match["last"]) - begin != last - first):
        raise type_error(path, f"port ranges of equal length, not {mapping!r}")
    for step in range(last - first + 1):
        published = begin + step if begin else 0
        yield {
            "target": first + step,
            "published": published,
            "protocol": (match["protocol"] or "tcp").lower(),
            "mode": "ingress",
        }


def _volume(value: Any, path: str, context: StackContext) -> dict[str, Any]:
    if isinstance(value, dict):
        volume = dict(value)
    else:
        source, colon, rest = text(value, path).partition(":")
        target, _, mode = rest.partition(":")
        volume = (
            {"type": "volume", "source": source, "target": target}
            if colon
            else {"type": "volume", "target": source}
        )
        if source.startswith(("/", ".", "~")) and colon:
            volume["type"] = "bind"
        for word in filter(None, mode.split(",")):
            _set_mode(volume, word, path)
    if volume.get("type") == "bind" and volume.get("source"):
        volume["source"] = _absolute(text(volume["source"], path), context)
    return volume


def _set_mode(volume: dict[str, Any], word: str, path: str) -> None:
    if word == "ro":
        volume["read_only"] = True
    elif word == "nocopy":
        volume["volume"] = {"nocopy": True}
    elif word in PROPAGATIONS:
        volume["bind"] = {"propagation": word}
    elif word != "rw":
        raise InvalidArgument(
            f"{path}: unknown volume mode {word!r}",
            hint=f"Remove it, or use ro, rw, nocopy, {', '.join(PROPAGATIONS)}.",
        )


def _absolute(source: str, context: StackContext) -> str:
    if source == "~" or source.startswith("~/"):
        source = context.home + source[1:]
    return posixpath.normpath(posixpath.join(context.folder, source))


def _files(value: Any, path: str) -> list[dict[str, Any]]:
    """Return a service's `secrets` or `configs` list in the long syntax."""
    return [each if isinstance(each, dict) else {"source": text(each, path)} for each in _list(value, path)]


def _deploy(value: Any, path: str) -> dict[str, Any]:
    deploy = dict(_map(value, path))
    if "labels" in deploy:
        deploy["labels"] = labels(deploy["labels"], f"{path}.labels")
    return deploy
