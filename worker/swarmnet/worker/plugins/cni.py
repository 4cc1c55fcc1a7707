"""swarmnet-cni: a plugin for versions 1.0 and 1.1 of the Container Network Interface specification."""

import json
import os
import re
import sys
from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from swarmnet.core import errors
from swarmnet.worker.attach.contract import BadNamespace
from swarmnet.worker.plugins.client import Document, attach, call, detach, parse_timeout

VERSIONS: Final = ("1.0.0", "1.1.0")
_VARIABLES: Final = {
    "ADD": ("CNI_CONTAINERID", "CNI_IFNAME", "CNI_NETNS"),
    "CHECK": ("CNI_CONTAINERID", "CNI_IFNAME", "CNI_NETNS"),
    "DEL": ("CNI_CONTAINERID", "CNI_IFNAME"),
    "GC": (),
    "STATUS": (),
}
_VALID_ATTACHMENTS: Final = "cni.dev/valid-attachments"
_LABEL_LENGTH: Final = 63
_SHORT_ID: Final = 12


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
    except (AttributeError, LookupError, TypeError) as error:
        raise _Failure(
            Code.INVALID_CONFIG,
            f"the configuration has a missing or malformed field: {error}",
            "Write it with `swarmnet network configure`.",
        ) from None


def _dispatch(command: str, config: Document, env: Mapping[str, str]) -> Document:
    run_dir, owner = config.get("runDir"), "cni/" + config["name"]
    if config.get("interface"):  # a further network of the same configuration
        owner += "/" + config["interface"]
    if command == "STATUS":
        return call(run_dir, "status", network=config.get("network") or config["name"])
    if command == "GC":
        listed = config.get(_VALID_ATTACHMENTS) or config.get("cni.dev/attachments") or ()  # its old name
        valid = [[owner, each["containerID"], each["ifname"]] for each in listed]
        return call(run_dir, "collect", owner=owner, valid=valid)
    key, namespace = [owner, env["CNI_CONTAINERID"], env["CNI_IFNAME"]], env.get("CNI_NETNS", "")
    interface, previous = config.get("interface") or env["CNI_IFNAME"], config.get("prevResult") or {}
    if command == "ADD":
        made = _add(config, env, key, interface)
        return _result(previous, made, namespace, interface)
    addresses = _addresses(previous, interface)
    if command == "DEL":  # after a failed ADD, an interface of this name may be another plugin's
        detach(run_dir, key, namespace if addresses else "", interface)
    else:
        _check(namespace, interface, addresses)
    return {}


def _addresses(result: Document, interface: str) -> set[str]:
    """Return the addresses of a container's interface in an earlier result."""
    listed = enumerate(result.get("interfaces") or ())
    positions = {at for at, each in listed if each["name"] == interface and each.get("sandbox")}
    return {each["address"] for each in result.get("ips") or () if each.get("interface") in positions}


def _check(namespace: str, interface: str, addresses: set[str]) -> None:
    """Verify what only a new ADD can repair. Runtimes destroy a container that fails, even in an outage."""
    from swarmnet.worker.plugins import interfaces

    try:
        found = interfaces.read(namespace, interface)
    except OSError as error:
        raise BadNamespace(f"cannot open the network namespace {namespace}: {error.strerror}") from None
    hint = "Restart the container."
    if found is None:
        raise _Failure(Code.UNKNOWN_CONTAINER, f"the container is not attached as {interface}", hint)
    link, present = found
    if not link.up:
        raise _Failure(Code.OTHER, f"the container's {interface} is down", hint)
    if missing := addresses - present:
        raise _Failure(Code.OTHER, f"the container's {interface} has lost the address {min(missing)}", hint)


def _add(config: Document, env: Mapping[str, str], key: list[str], interface: str) -> Document:
    arguments = dict(each.partition("=")[::2] for each in env.get("CNI_ARGS", "").split(";"))
    conventional = (config.get("args") or {}).get("cni") or {}
    given: Document = config | conventional | (config.get("runtimeConfig") or {}) | arguments
    for field in ("ipam", "mac", "mtu", "dns", "MAC"):
        if given.get(field):
            raise _Failure(
                Code.UNSUPPORTED_FIELD,
                f"unsupported field {field}: {json.dumps(given[field])}",
                "Remove it. The swarm sets subnets, MACs, MTU and DNS.",
            )
    aliases = given.get("aliases") or []
    if isinstance(aliases, dict):  # Podman lists them by network
        aliases = aliases.get(config["name"]) or []
    # All plugins of a configuration get the same arguments, so IP is for the first network.
    fixed = "" if config.get("interface") else arguments.get("IP", "")
    return attach(
        config.get("runDir"),
        key,
        env["CNI_NETNS"],
        parse_timeout(config.get("timeout")),
        network=config.get("network") or config["name"],
        interface=interface,
        names=_names(arguments, key[1]) + arguments.get("SWARMNET_ALIASES", "").split(",") + aliases,
        addresses=[each.partition("/")[0] for each in given.get("ips") or fixed.split(",") if each],
        ports=[
            [each.get("protocol") or "tcp", each["hostport"], each["containerport"], each.get("hostip"), 1]
            for each in map(_lowered, given.get("portMappings") or ())
        ],
        udp_is_implied="NOMAD_JOB_ID" in arguments,
        limits=_limits(_lowered(config.get("bandwidth") or given.get("bandwidth") or {})),
    )


def _lowered(fields: Document) -> Document:
    """Return fields by lower-case names. Go ignores their case, and Nomad and containerd rely on that."""
    return {name.lower(): value for name, value in fields.items()}


def _limits(bandwidth: Document) -> Document:
    limits = {
        each: [bandwidth.pop(f"{each}rate", 0), bandwidth.pop(f"{each}burst", 0)]
        for each in ("ingress", "egress")
    }
    limits = {direction: pair for direction, pair in limits.items() if any(pair)}
    numbers = (each for pair in limits.values() for each in pair)
    if any(bandwidth.values()) or not all(isinstance(each, int) and 8 <= each < 2**64 for each in numbers):
        raise errors.InvalidArgument(
            "invalid bandwidth",
            hint="Give ingressRate with ingressBurst, or egressRate with egressBurst, as numbers of bits.",
        )
    return limits


def _result(previous: Document, made: Document, namespace: str, interface: str) -> Document:
    """Return the previous plugin's result with the new interfaces, addresses and routes.

    The egress address is left out: no other host can reach it, and Nomad would advertise it.
    """
    interfaces, ips, routes = (list(previous.get(each) or ()) for each in ("interfaces", "ips", "routes"))
    ips += [{"address": each, "interface": len(interfaces)} for each in made["addresses"]]
    interfaces.append({"name": interface, "mac": made["mac"], "sandbox": namespace})
    if "egress" in made:
        inside, outside = made["egress"]
        interfaces += [each for each in (inside | {"sandbox": namespace}, outside) if each not in interfaces]
    routes += [each for each in made.get("routes", ()) if each not in routes]
    dns = previous.get("dns") or {}
    dns = dns | {"nameservers": list(dict.fromkeys([made["resolver"], *(dns.get("nameservers") or ())]))}
    return {**previous, "interfaces": interfaces, "ips": ips, "routes": routes, "dns": dns}


def _names(arguments: Mapping[str, str], container_id: str) -> list[str]:
    """Return the container's own DNS name, and a shorter one that others may share.

    CNI has no field for a name, so each runtime uses its own argument.
    """
    if chosen := arguments.get("SWARMNET_NAME"):
        return [chosen]
    job = _hyphenated("-".join(arguments.get(each, "") for each in ("NOMAD_JOB_ID", "NOMAD_GROUP_NAME")))
    if name := arguments.get("K8S_POD_NAME") or arguments.get("NERDCTL_CNI_DHCP_HOSTNAME") or job:
        scope = arguments.get("NOMAD_NAMESPACE") or arguments.get("K8S_POD_NAMESPACE") or "default"
        is_podman = scope == name and not job  # it repeats the name as the namespace
        own = name if scope == "default" or is_podman else f"{name}--{scope}"
        return [_fitted(own), name[:_LABEL_LENGTH]]
    if re.fullmatch(r"[0-9a-f-]{32,}", container_id):
        return [container_id[:_SHORT_ID]]
    return [_fitted(container_id.replace(".", "-")), container_id[:_SHORT_ID].rstrip(".")]


def _hyphenated(text: str) -> str:
    return re.sub(r"[^a-zA-Z0-9]+", "-", text).strip("-")


def _fitted(name: str) -> str:
    """Return a name that fits into a DNS label. A checksum replaces the end of a longer one."""
    if len(name) <= _LABEL_LENGTH:
        return name
    from zlib import crc32

    suffix = f"-{crc32(name.encode()):08x}"
    return name[: _LABEL_LENGTH - len(suffix)] + suffix
