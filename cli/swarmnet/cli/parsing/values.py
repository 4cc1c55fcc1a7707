"""Parsers for docker's option values: sizes, CPU counts, ports and KEY=VALUE lists."""

import csv
import math
from collections.abc import Collection, Iterable, Mapping
from typing import Final, Literal, NamedTuple

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.addressing.ipam import is_address
from swarmnet.core.network.rules.port_sources import parse_sources
from swarmnet.core.text.quantities import size_bytes

_PROTOCOLS: Final = {"tcp": types.PORT_PROTOCOL_TCP, "udp": types.PORT_PROTOCOL_UDP}
_PUBLISHED: Final = {"ingress": types.PUBLISH_MODE_INGRESS, "host": types.PUBLISH_MODE_HOST}
_FIELD_ALIASES: Final = {"src": "source", "dst": "target", "destination": "target", "ro": "readonly"}


def parse_bytes(text: str) -> int:
    """Parse a size such as `512M` into bytes. Raise InvalidArgument if it is invalid."""
    if (size := size_bytes(text)) is None:
        raise InvalidArgument(
            f"invalid size {text!r}", hint="Write a number and a unit, for example 512M or 2G."
        )
    return size


def size_text(number: int, base: Literal[1000, 1024] = 1024) -> str:
    """Format a size as docker does: base 1024 for memory, base 1000 for traffic.

    >>> size_text(0), size_text(64 << 20), size_text(1234567), size_text(1234567, 1000)
    ('0B', '64MiB', '1.177MiB', '1.23MB')
    """
    units, digits = (
        (("B", "KiB", "MiB", "GiB", "TiB"), 4) if base == 1024 else (("B", "kB", "MB", "GB", "TB"), 3)
    )
    power = min(int(math.log(number, base)) if number else 0, len(units) - 1)
    return f"{number / base**power:.{digits}g}{units[power]}"


def parse_cpus(text: str) -> int:
    """Parse a CPU count such as `0.5`, `2` or `1/2` into nano-CPUs."""
    number, _, parts = text.partition("/")
    try:
        share = float(number) / int(parts or 1)
    except ValueError, ZeroDivisionError:
        share = -1
    if not 0 <= share < 1e6:
        raise InvalidArgument(f"invalid number of CPUs {text!r}", hint="Write it as 0.5 or 2.")
    return round(share * 1e9)


def parse_ratio(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise InvalidArgument(f"invalid ratio {text!r}", hint="Write a number from 0 to 1.") from None


def parse_ulimit(text: str) -> types.Ulimit:
    """Parse `nofile=1024:4096` (soft and hard limit), or `nofile=1024`, which sets both."""
    name, _, values = text.partition("=")
    soft, _, hard = values.partition(":")
    try:
        return types.Ulimit(name=name, soft=int(soft), hard=int(hard or soft))
    except ValueError:
        raise InvalidArgument(
            f"invalid ulimit {text!r}", hint="Write it as nofile=1024 or nofile=1024:4096."
        ) from None


def _fields(text: str, what: str, known: Collection[str], example: str) -> dict[str, str]:
    what = f"{what} {text!r}"
    return parse_fields(split_csv(text, what), what, known, example)


def split_csv(text: str, what: str) -> list[str]:
    """Split an option value as one line of CSV. `what` names the option in errors."""
    try:
        return next(csv.reader([text], strict=True), [])
    except csv.Error as error:
        raise InvalidArgument(
            f"invalid {what}: {error}",
            hint='Quote a field with commas as a whole: "volume-opt=o=a,b".',
        ) from None


def parse_fields(parts: Iterable[str], what: str, known: Collection[str], example: str) -> dict[str, str]:
    """Parse `a=b`, `c` into {"a": "b", "c": "true"}. Raise InvalidArgument for unknown or duplicate names."""
    fields: dict[str, str] = {}
    for part in parts:
        name, equals, value = part.partition("=")
        name = _FIELD_ALIASES.get(name.strip().lower(), name.strip().lower())
        if name not in known or name in fields:
            why = "duplicate" if name in fields else "unknown"
            raise InvalidArgument(f"invalid {what}: {why} field {name!r}", hint=f"Write {example}.")
        fields[name] = value if equals else "true"
    return fields


def parse_choice(fields: Mapping[str, str], name: str, choices: Mapping[str, int], default: str) -> int:
    value = fields.get(name, default).lower()
    if value not in choices:
        raise InvalidArgument(f"invalid {name} {fields[name]!r}", hint=f"Use one of: {', '.join(choices)}.")
    return choices[value]


def parse_number(text: str, what: str, base: int, most: int) -> int:
    try:
        number = int(text, base)
    except ValueError:
        number = -1
    if not 0 <= number <= most:
        raise InvalidArgument(
            f"invalid {what} {text!r}", hint=f"Use a number from 0 to {most:{'o' if base == 8 else 'd'}}."
        )
    return number


def parse_file(text: str) -> types.FileReference:
    """Parse --secret or --config: `NAME` or `source=NAME[,target=FILE][,uid=0][,gid=0][,mode=0440]`."""
    if "=" not in text and "," not in text:
        return types.FileReference(name=text)
    fields = _fields(
        text, "file", ("source", "target", "uid", "gid", "mode"), "source=NAME,target=FILE,mode=0440"
    )
    if not fields.get("source"):
        raise InvalidArgument(
            f"invalid secret or config {text!r}: source is required", hint="Write source=NAME."
        )
    reference = types.FileReference(
        name=fields["source"],
        target=fields.get("target", ""),
        uid=fields.get("uid", ""),
        gid=fields.get("gid", ""),
    )
    if "mode" in fields:
        reference.mode = parse_number(fields["mode"], "mode", 8, 0o7777)
    return reference


def parse_port(text: str, defaults: types.PublishedPort | None = None) -> types.PublishedPort:
    """Parse `[[ADDRESS:]8080:]80[/udp]`, or fields as in `published=8080,target=80,mode=host`.

    The mode, address and options that the text omits are those of `defaults`.
    """
    old = defaults or types.PublishedPort()
    sources: list[str] = []
    if "=" in text:
        parts = split_csv(text, f"--publish {text!r}")
        repeated = [each for each in parts if each.partition("=")[0].strip().lower() == "from"]
        sources = [each.partition("=")[2].strip() for each in repeated]
        fields = parse_fields(
            (each for each in parts if each not in repeated),
            f"--publish {text!r}",
            ("published", "target", "protocol", "mode", "host-ip", "host_ip", "client-address"),
            "--publish published=8080,target=80,mode=host",
        )
    else:
        before, colon, last = text.rpartition(":")
        target, slash, protocol = last.partition("/")
        host_ip, _, published = before.rpartition(":")
        is_numbered = published or (colon and not host_ip)
        fields = {"target": target, "published": published if is_numbered else "0", "host-ip": host_ip}
        if slash:
            fields["protocol"] = protocol
    target_port = parse_number(fields.get("target", "0"), "target port", 10, 65535)
    if not target_port:
        raise InvalidArgument(f"invalid --publish {text!r}: target is required", hint="Write 8080:80.")
    try:
        allow_from = [] if sources == ["any"] else parse_sources(sources or old.allow_from)
    except InvalidArgument as error:
        raise InvalidArgument(f"--publish {text!r}: {error.message}", hint=error.hint) from None
    host_ip = fields.get("host-ip") or fields.get("host_ip") or old.host_ip
    mode = "host" if old.mode == types.PUBLISH_MODE_HOST else "ingress"
    client_address = "keep" if old.keep_client_address else "default"
    return types.PublishedPort(
        published=parse_number(fields.get("published", "0"), "published port", 10, 65535),
        target=target_port,
        protocol=parse_choice(fields, "protocol", _PROTOCOLS, "tcp"),  # type: ignore[arg-type]
        mode=parse_choice(fields, "mode", _PUBLISHED, mode),  # type: ignore[arg-type]
        host_ip="" if host_ip == "any" else host_ip.removeprefix("[").removesuffix("]"),
        keep_client_address=bool(
            parse_choice(fields, "client-address", {"default": 0, "keep": 1}, client_address)
        ),
        allow_from=allow_from,
    )


class NetworkOption(NamedTuple):
    """A --network value: the network, the service's aliases there, and its addresses by field name."""

    network: str
    names: list[str]
    addresses: dict[str, str]


def parse_network(text: str) -> NetworkOption:
    """Parse a --network value: `my-network` or `name=my-network[,alias=NAME...][,ip=IP][,ip6=IP]`."""
    if "=" not in text:
        return NetworkOption(text, [], {})
    network = NetworkOption("", [], {})
    for part in split_csv(text, f"--network {text!r}"):
        name, _, value = (each.strip() for each in part.partition("="))
        if name == "name" and value and not network.network:
            network = network._replace(network=value)
        elif name == "alias" and value:
            network.names.append(value)
        elif name in ("ip", "ip6") and name not in network.addresses:
            if not is_address(value, version := 4 if name == "ip" else 6):
                raise InvalidArgument(
                    f"invalid --network {text!r}: {value!r} is not an IPv{version} address",
                    hint="Write ip=10.9.0.53 or ip6=fd00::53.",
                )
            network.addresses[name] = value
        else:
            raise InvalidArgument(
                f"invalid --network {text!r}: unexpected field {part!r}",
                hint="Write name=my-network,alias=database, or name=my-network,ip=10.9.0.53.",
            )
    if not network.network:
        raise InvalidArgument(
            f"invalid --network {text!r}: name is required", hint="Write name=my-network,alias=NAME."
        )
    return network


def parse_host(text: str) -> str:
    """Normalize `NAME:ADDRESS` or `NAME=ADDRESS` to `NAME:ADDRESS`, removing brackets around IPv6."""
    name, _, address = text.partition("=" if "=" in text else ":")
    if address[:1] == "[" and address[-1:] == "]":
        address = address[1:-1]
    return f"{name}:{address}"


def port_text(port: types.PublishedPort) -> str:
    """Format a published port as docker does: `*:8080->80/tcp`."""
    protocol = "udp" if port.protocol == types.PORT_PROTOCOL_UDP else "tcp"
    host = f"[{port.host_ip}]" if ":" in port.host_ip else port.host_ip or "*"
    return f"{host}:{port.published or ''}->{port.target}/{protocol}"
