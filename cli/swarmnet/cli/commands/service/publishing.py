"""Parsing of --publish, --publish-add and --publish-rm, for single ports and ranges."""

import re
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.parsing.values import parse_port, port_text
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.rules.egress_policy import network_of
from swarmnet.core.network.rules.port_sources import parse_sources, refuse_url

_RANGE: Final = re.compile(r"(?<!\d)(\d{1,5})-(\d{1,5})(?!\d)")


def parse_ports(text: str, existing: Sequence[types.PublishedPort] = ()) -> list[types.PublishedPort]:
    """Parse `[[ADDRESS:]8080:]80[/udp]`, or fields as in `published=8080,target=80,mode=host`.

    Each number may be a range, as in `9000-9001:80-81`. A published range may map to a single target port.
    A port that replaces one of `existing` keeps the options that the text omits.
    """
    _check_sources(text)
    text = text.removeprefix(":")  # docker's syntax for an empty host address
    lengths = {int(last) + 1 - int(first) for first, last in _RANGE.findall(text)} or {1}
    if len(lengths) > 1 or min(lengths) < 1:
        raise InvalidArgument(
            f"invalid --publish {text!r}: the port ranges are reversed or differ in length",
            hint="Write 9000-9001:80-81.",
        )
    ports = [_parse_change(_RANGE.sub(partial(_step, step), text), existing) for step in range(*lengths)]
    if ports[0].published and len({port.published for port in ports}) < len(ports):
        raise InvalidArgument(
            f"invalid --publish {text!r}: one published port cannot map to several target ports",
            hint="Publish a range of the same length: 9000-9001:80-81.",
        )
    return ports


def _parse_change(text: str, existing: Sequence[types.PublishedPort]) -> types.PublishedPort:
    port = parse_port(text)
    key = _published_key if port.published else _target_key
    old = next((each for each in reversed(existing) if key(each) == key(port)), None)
    return port if old is None else parse_port(text, old)


def _step(step: int, match: re.Match[str]) -> str:
    """Return the port number that is `step` above the first port of the matched range, such as 80-81."""
    return str(int(match[1]) + step)


def change_ports(spec: types.ServiceSpec, added: Iterable[str], removed: Iterable[str]) -> None:
    """Remove and then add published ports in the spec. Raise InvalidArgument if a removal matches nothing.

    Adding a port that is already published changes its target and the options that are given.
    """
    ports = list(spec.endpoint.ports)
    for text in removed:
        matched = _matching_ports(text, ports)
        if not matched:
            existing = ", ".join(map(port_text, ports))
            raise InvalidArgument(
                f"service {spec.name} publishes no port {text}",
                hint=f"It publishes {existing}. Give one of these, or a target port."
                if existing
                else "It publishes none.",
            )
        ports = [port for port in ports if port not in matched]
    new = [port for text in added for port in parse_ports(text, ports)]
    kept = [port for port in ports if _published_key(port) not in set(map(_published_key, new))]
    by_target = {_target_key(port): port for port in kept}
    for port in new:
        if port.published or _target_key(port) not in by_target:
            kept.append(port)
        else:  # a port without a published number reuses an existing mapping
            old = by_target[_target_key(port)]
            port.published = old.published
            old.CopyFrom(port)
    del spec.endpoint.ports[:]
    spec.endpoint.ports.extend(kept)


def _matching_ports(text: str, ports: Sequence[types.PublishedPort]) -> list[types.PublishedPort]:
    """Return the ports that match `text`. A lone number means the target port, or else the published."""
    matching = []
    for wanted in parse_ports(text):
        mode = wanted.mode if "mode=" in text.lower() else None
        same = [port for port in ports if port.protocol == wanted.protocol and mode in (None, port.mode)]
        same = [port for port in same if wanted.host_ip in ("", port.host_ip)]
        same = [port for port in same if set(wanted.allow_from) in (set(), set(port.allow_from))]
        same_target = [port for port in same if port.target == wanted.target]
        if wanted.published:
            matching += [port for port in same_target if port.published == wanted.published]
        else:
            matching += same_target or [port for port in same if port.published == wanted.target]
    return matching


def _published_key(port: types.PublishedPort) -> tuple[int, int]:
    return port.published, port.protocol


def _target_key(port: types.PublishedPort) -> tuple[int, int, int]:
    return port.target, port.protocol, port.mode


def _check_sources(text: str) -> None:
    """Raise InvalidArgument for a slip in the `from` fields, before another error repeats or misreads it."""
    try:
        refuse_url(text)
    except InvalidArgument as error:
        raise InvalidArgument(f"invalid --publish: {error.message}", hint=error.hint) from None
    fields = [each.strip() for each in text.split(",")]
    sources = [each.partition("=")[2].strip() for each in fields if each.lower().startswith("from=")]
    if not sources or '"' in text:
        return
    meant = [f"from={each}" if network_of(each) else each for each in fields]
    cause = "each source needs its own from="
    if short := re.fullmatch(r"(?:([\d-]+):)?([\d-]+)(?:/(tcp|udp))?", fields[0]):
        names = ("published", "target", "protocol")
        meant[:1] = [f"{name}={value}" for name, value in zip(names, short.groups(), strict=True) if value]
        cause = "from= needs the long syntax"
    if meant != fields:
        raise InvalidArgument(f"invalid --publish {text!r}: {cause}", hint=f"Write {','.join(meant)}.")
    if any("-" in each for each in sources):  # a range of addresses would be taken for one of ports
        parse_sources(sources)
