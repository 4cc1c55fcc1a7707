"""swarmnet-netavark: a network driver for Podman, by version 1.0.0 of netavark's plugin API."""

import json
import sys
from typing import Final

from swarmnet.core.errors import InvalidArgument, SwarmnetError
from swarmnet.worker.plugins.client import MAC_PREFIX, Document, attach, detach, parse_timeout

_OPTIONS: Final = ("network", "run_dir", "timeout")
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
        case ["teardown", namespace]:
            request = json.load(sys.stdin.buffer)
            key = _key(request)
            detach(_options(request["network"]).get("run_dir"), key, namespace, key[2])
            return {}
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
    parse_timeout(_options(network).get("timeout"))
    return network | {"dns_enabled": False, "ipam_options": {"driver": "none"}}


def _ports(request: Document) -> list[list[object]]:
    return [
        [protocol, each["host_port"], each["container_port"], each.get("host_ip"), each.get("range") or 1]
        for each in request.get("port_mappings") or ()
        for protocol in (each.get("protocol") or "tcp").split(",")
    ]


def _setup(request: Document, namespace: str) -> Document:
    network, own = request["network"], request["network_options"]
    addresses, mac = own.get("static_ips") or [], own.get("static_mac") or ""
    if mac and not (addresses and mac.startswith(MAC_PREFIX)):
        raise InvalidArgument(
            "a swarmnet network does not support --mac-address: the MAC derives from the IP address",
            hint="Use --ip instead.",
        )
    options = _options(network)
    made = attach(
        options.get("run_dir"),
        _key(request),
        namespace,
        parse_timeout(options.get("timeout")),
        network=options.get("network", network["name"]),
        names=[request["container_name"], *(own.get("aliases") or ())],
        ports=_ports(request),
        holds_ports=True,
        addresses=addresses,
        mac=mac,
    )
    interface = {"mac_address": made["mac"], "subnets": [{"ipnet": each} for each in made["addresses"]]}
    return {"dns_server_ips": [made["resolver"]], "interfaces": {own["interface_name"]: interface}}
