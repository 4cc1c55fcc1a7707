"""swarmnet-netavark: a network driver for Podman, by version 1.0.0 of netavark's plugin API."""

from __future__ import annotations

import json
import sys
from typing import Final

from swarmnet.core.errors import InvalidArgument, SwarmnetError
from swarmnet.worker.plugins.client import Document, attach, call

_OPTIONS: Final = ("network", "run_dir")
_NETWORK_FLAGS: Final = {
    "subnets": "--subnet",
    "routes": "--route",
    "internal": "--internal",
    "ipv6_enabled": "--ipv6",
    "network_dns_servers": "--dns",
    "network_interface": "--interface-name",
}


def main() -> int:
    try:
        result = _run(sys.argv[1:])
    except SwarmnetError as error:
        result = {"error": str(error)}
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        result = {"error": f"the request has a missing or malformed field: {error}"}
    if result:
        sys.stdout.write(json.dumps(result) + "\n")
    return int("error" in result)


def _run(arguments: list[str]) -> Document:
    match arguments:
        case ["info"]:
            from importlib.metadata import version

            return {"version": version("swarmnet"), "api_version": "1.0.0"}
        case ["create"]:
            return _create(json.load(sys.stdin.buffer))
        case ["setup", namespace]:
            return _setup(json.load(sys.stdin.buffer), namespace)
        case ["teardown", _]:
            request = json.load(sys.stdin.buffer)
            return call(_options(request["network"]).get("run_dir"), "detach", key=_key(request))
    raise InvalidArgument("swarmnet-netavark is run by Podman: see `swarmnet network configure --help`")


def _options(network: Document) -> Document:
    return network.get("options") or {}


def _key(request: Document) -> list[str]:
    owner = "netavark/" + request["network"]["name"]
    return [owner, request["container_id"], request["network_options"]["interface_name"]]


def _create(network: Document) -> Document:
    refused = [flag for field, flag in _NETWORK_FLAGS.items() if network.get(field)]
    refused += [f"--opt {each}" for each in _options(network) if each not in _OPTIONS]
    if refused:
        raise InvalidArgument(
            f"the swarmnet driver does not support {', '.join(refused)}",
            hint="Give the network's settings to `swarmnet network create`.",
        )
    return network | {"dns_enabled": False, "ipam_options": {"driver": "none"}}


def _is_reload(request: Document) -> bool:
    """Report whether a request follows a teardown and asks for a static IP and a 02:42 MAC, like swarmnet's.

    `podman network reload` does so. It accepts new addresses, and a refusal would leave it disconnected.
    """
    own, run_dir = request["network_options"], _options(request["network"]).get("run_dir")
    if not (own.get("static_ips") and (own.get("static_mac") or "").startswith("02:42:")):
        return False
    return bool(call(run_dir, "was-attached", key=_key(request))["result"])


def _setup(request: Document, namespace: str) -> Document:
    network, own = request["network"], request["network_options"]
    if (own.get("static_ips") or own.get("static_mac")) and not _is_reload(request):
        raise InvalidArgument(
            "a swarmnet network does not support --ip or --mac-address: the managers assign addresses",
            hint="Reach the container by its name.",
        )
    if request.get("port_mappings"):
        raise InvalidArgument(
            "a container on a swarmnet network cannot publish ports",
            hint="Publish a proxy service on the same network: `swarmnet service create --publish`.",
        )
    options, names = _options(network), [request["container_name"], *(own.get("aliases") or ())]
    name = options.get("network", network["name"])
    made = attach(options.get("run_dir"), _key(request), namespace, name, names)
    interface = {"mac_address": made["mac"], "subnets": [{"ipnet": each} for each in made["addresses"]]}
    return {"dns_server_ips": [made["resolver"]], "interfaces": {own["interface_name"]: interface}}
