"""Services of a stack file: each key in its one long form, so that files can be merged."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from swarmnet.core.docker.compose.values import Section, flag, labels, number, pairs, text, texts, wrong
from swarmnet.core.docker.env_files import settings_in
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.mounts import PROPAGATIONS

Service: TypeAlias = dict[str, Any]
"""A service, with the keys of a stack file."""
Form: TypeAlias = Callable[[Any, str], Any]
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
class Place:
    """Where the stack file is, and what it may refer to. `read` returns the text of a file that it names, as
    `saved_text` does."""

    folder: str
    home: str
    environment: Mapping[str, str]
    read: Callable[[str], str]


def read_service(value: Any, path: str, place: Place) -> Service:
    """The service, with each key in its long form. InvalidArgument for an unknown key."""
    section, service = Section(value, path), Service()
    files = texts(section.take("env_file"), section.where("env_file"))
    if files or "environment" in section:
        given = pairs(section.take("environment"), section.where("environment"))
        service["environment"] = _environment(files, given, place)
    for name, form in _forms(place).items():
        if name in section:
            service[name] = form(section.take(name), section.where(name))
    section.end()
    return service


def _environment(files: list[str], given: dict[str, str | None], place: Place) -> dict[str, str | None]:
    """The variables of the env files, then those of `environment`, which override them. A variable without a
    value gets it from the environment of the user who deploys."""
    variables: dict[str, str | None] = {}
    for file in files:
        for setting in settings_in(place.read(file), file):
            name, equals, value = setting.partition("=")
            variables[name] = value if equals else None
    known = place.environment
    return {
        name: known.get(name) if value is None else value for name, value in {**variables, **given}.items()
    }


def _forms(place: Place) -> Mapping[str, Form]:
    raw: Form = lambda value, path: value  # noqa: E731
    return {
        "image": text,
        "command": _command,
        "entrypoint": _command,
        "labels": labels,
        "networks": _networks,
        "ports": lambda value, path: [port for each in _list(value, path) for port in _ports(each, path)],
        "volumes": lambda value, path: [_volume(each, path, place) for each in _list(value, path)],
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
        raise wrong(path, "a list")
    return value or []


def _map(value: Any, path: str) -> dict[str, Any]:
    if value is not None and not isinstance(value, dict):
        raise wrong(path, "a map")
    return value or {}


def _command(value: Any, path: str) -> list[str]:
    """The words of a command. A single text is split as a shell does."""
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
    said = text(value, path)
    if (match := _PORT.fullmatch(said)) is None:
        raise wrong(path, f"ports as 8080:80, not {said!r}")
    if match["ip"] not in (None, "0.0.0.0", "[::]"):  # noqa: S104
        raise InvalidArgument(
            f"{path}: {said} would be open at every address of every node, not at {match['ip']} alone",
            hint="Leave the address out if that is what you want; else leave the port out.",
        )
    first, last = int(match["target"]), int(match["end"] or match["target"])
    begin = int(match["published"] or 0)
    if last < first or (match["last"] and int(match["last"]) - begin != last - first):
        raise wrong(path, f"ranges of the same length, not {said!r}")
    for step in range(last - first + 1):
        published = begin + step if begin else 0
        yield {
            "target": first + step,
            "published": published,
            "protocol": (match["protocol"] or "tcp").lower(),
            "mode": "ingress",
        }


def _volume(value: Any, path: str, place: Place) -> dict[str, Any]:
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
        volume["source"] = _absolute(text(volume["source"], path), place)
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
            f"{path}: volumes have no mode {word!r}",
            hint=f"Leave it out, or use ro, rw, nocopy, {', '.join(PROPAGATIONS)}.",
        )


def _absolute(source: str, place: Place) -> str:
    if source == "~" or source.startswith("~/"):
        source = place.home + source[1:]
    return posixpath.normpath(posixpath.join(place.folder, source))


def _files(value: Any, path: str) -> list[dict[str, Any]]:
    """The service's secrets or configs, in the long form."""
    return [each if isinstance(each, dict) else {"source": text(each, path)} for each in _list(value, path)]


def _deploy(value: Any, path: str) -> dict[str, Any]:
    deploy = dict(_map(value, path))
    if "labels" in deploy:
        deploy["labels"] = labels(deploy["labels"], f"{path}.labels")
    return deploy
