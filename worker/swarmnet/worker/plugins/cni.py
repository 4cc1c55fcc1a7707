"""swarmnet-cni: a plugin for versions 1.0 and 1.1 of the Container Network Interface specification."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from swarmnet.core import errors
from swarmnet.worker.plugins.client import BadNamespace, Document, attach, call

VERSIONS: Final = ("1.0.0", "1.1.0")
_VARIABLES: Final = {
    "ADD": ("CNI_CONTAINERID", "CNI_IFNAME", "CNI_NETNS"),
    "CHECK": ("CNI_CONTAINERID", "CNI_IFNAME", "CNI_NETNS"),
    "DEL": ("CNI_CONTAINERID", "CNI_IFNAME"),
    "GC": (),
    "STATUS": (),
}
_NAME_ARGUMENTS: Final = ("SWARMNET_NAME", "K8S_POD_NAME", "NERDCTL_CNI_DHCP_HOSTNAME")
_VALID_ATTACHMENTS: Final = "cni.dev/valid-attachments"


class Code(IntEnum):
    """The specification's error codes. It leaves those from 100 to plugins."""

    INCOMPATIBLE_VERSION = 1
    UNSUPPORTED_FIELD = 2
    UNKNOWN_CONTAINER = 3
    INVALID_VARIABLE = 4
    IO_FAILURE = 5
    UNDECODABLE = 6
    INVALID_CONFIG = 7
    TRY_AGAIN = 11
    NOT_AVAILABLE = 50
    OTHER = 100


class _Failure(errors.SwarmnetError):
    def __init__(self, code: Code, message: str, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.code = code


def main() -> int:
    if "CNI_COMMAND" not in os.environ:
        sys.exit("swarmnet-cni is run by a container runtime: see `swarmnet network configure --help`")
    config: Document = {}
    try:
        config = _read_config()
        result = _run(config, os.environ)
    except errors.SwarmnetError as error:
        code = _code_of(error, os.environ["CNI_COMMAND"])
        result = {"code": code, "msg": error.message, "details": error.hint}
    if result:
        sys.stdout.write(json.dumps(result | {"cniVersion": config.get("cniVersion", VERSIONS[-1])}) + "\n")
    return int("code" in result)


def _read_config() -> Document:
    try:
        return {**json.loads(sys.stdin.buffer.read() or b"{}")}
    except OSError as error:
        raise _Failure(Code.IO_FAILURE, f"cannot read the configuration: {error}") from None
    except (ValueError, TypeError) as error:
        raise _Failure(Code.UNDECODABLE, f"the configuration is not a JSON object: {error}") from None


def _code_of(error: errors.SwarmnetError, command: str) -> Code:
    match error:
        case _Failure():
            return error.code
        case _ if command == "STATUS":
            return Code.NOT_AVAILABLE
        case errors.Unavailable() | errors.DeadlineExceeded() | errors.OutcomeUnknown() | errors.Conflict():
            return Code.TRY_AGAIN
        case BadNamespace():
            return Code.INVALID_VARIABLE
        case errors.NotFound() if command == "CHECK":
            return Code.UNKNOWN_CONTAINER
        case errors.NotFound() | errors.SwarmScoped() | errors.InvalidArgument():
            return Code.INVALID_CONFIG
    return Code.OTHER


def _run(config: Document, env: Mapping[str, str]) -> Document:
    if (command := env["CNI_COMMAND"]) == "VERSION":
        return {"supportedVersions": VERSIONS}
    if command not in _VARIABLES:
        raise _Failure(Code.INVALID_VARIABLE, f"unknown CNI_COMMAND {command!r}")
    versions = VERSIONS[1:] if command in ("GC", "STATUS") else VERSIONS
    if config.get("cniVersion") not in versions:
        raise _Failure(Code.INCOMPATIBLE_VERSION, f"{command} needs cniVersion {' or '.join(versions)}")
    if missing := [each for each in _VARIABLES[command] if not env.get(each)]:
        raise _Failure(Code.INVALID_VARIABLE, f"{command} needs {' and '.join(missing)}")
    try:
        return _dispatch(command, config, env)
    except (AttributeError, KeyError, TypeError) as error:
        raise _Failure(
            Code.INVALID_CONFIG,
            f"the configuration has a missing or malformed field: {error}",
            "Write it with `swarmnet network configure`.",
        ) from None


def _dispatch(command: str, config: Document, env: Mapping[str, str]) -> Document:
    run_dir, owner = config.get("runDir"), "cni/" + config["name"]
    if command == "STATUS":
        return call(run_dir, "status")
    if command == "GC":
        valid = [[owner, each["containerID"], each["ifname"]] for each in config[_VALID_ATTACHMENTS] or ()]
        return call(run_dir, "collect", owner=owner, valid=valid)
    key = [owner, env["CNI_CONTAINERID"], env["CNI_IFNAME"]]
    if command == "DEL":
        return call(run_dir, "detach", key=key)
    if command == "ADD":
        return _add(config, env, key)
    addresses = call(run_dir, "check", key=key)["addresses"]
    if not {each["address"] for each in config["prevResult"]["ips"]}.issuperset(addresses):
        raise _Failure(Code.OTHER, f"the container's address is now {addresses[0]}", "Restart the container.")
    return {}


def _add(config: Document, env: Mapping[str, str], key: list[str]) -> Document:
    """Attach the container, and return the previous plugin's result with the new interface added."""
    arguments = dict(each.partition("=")[::2] for each in env.get("CNI_ARGS", "").split(";"))
    given = config | (config.get("runtimeConfig") or {}) | arguments
    for field in ("ipam", "ips", "mac", "mtu", "dns", "portMappings", "IP", "MAC"):
        if given.get(field):
            raise _Failure(
                Code.UNSUPPORTED_FIELD,
                f"unsupported field {field}: {json.dumps(given[field])}",
                "Remove it. The swarm sets addresses, MTU and DNS, and only services publish ports.",
            )
    aliases = given.get("aliases") or []
    if isinstance(aliases, dict):  # Podman lists them by network
        aliases = aliases.get(config["name"]) or []
    names = [_name(arguments, key[1]), *arguments.get("SWARMNET_ALIASES", "").split(",")] + aliases  # noqa: RUF005 - rejects a string
    previous = config.get("prevResult") or {}
    interfaces, ips = (list(previous.get(each) or ()) for each in ("interfaces", "ips"))
    made = attach(config.get("runDir"), key, env["CNI_NETNS"], config.get("network") or config["name"], names)
    ips += [{"address": each, "interface": len(interfaces)} for each in made["addresses"]]
    interfaces.append({"name": env["CNI_IFNAME"], "mac": made["mac"], "sandbox": env["CNI_NETNS"]})
    return {**previous, "interfaces": interfaces, "ips": ips, "dns": {"nameservers": [made["resolver"]]}}


def _name(arguments: Mapping[str, str], container_id: str) -> str:
    """Return the container's DNS name. CNI has no field for it, so each runtime uses its own argument."""
    nomad = "-".join(arguments.get(each, "") for each in ("NOMAD_JOB_ID", "NOMAD_GROUP_NAME"))
    default = re.sub(r"[^a-zA-Z0-9]+", "-", nomad).strip("-")[:63] or container_id[:12]
    return next(filter(None, map(arguments.get, _NAME_ARGUMENTS)), default)
