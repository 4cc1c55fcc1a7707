"""Published ports as docker writes them, one or a range at a time: added to a service, and taken away."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.parsing.values import parse_port, port_text
from swarmnet.core.errors import InvalidArgument

_RANGE: Final = re.compile(r"(?<!\d)(\d{1,5})-(\d{1,5})(?!\d)")


def parse_ports(text: str) -> list[types.PublishedPort]:
    """`8080:80[/udp]`, `80`, or `published=8080,target=80[,protocol=udp][,mode=host]`.

    Each number may be a range, as in `9000-9001:80-81`. All of one may lead to a single port of the tasks.
    """
    text = text.removeprefix(":")  # no address, as docker has it
    if "=" not in text and text.count(":") > 1:
        raise InvalidArgument(
            f"invalid --publish {text!r}: a port is published at all addresses of the nodes",
            hint=f"Leave the address out: {':'.join(text.rsplit(':', 2)[1:])}.",
        )
    lengths = {int(last) + 1 - int(first) for first, last in _RANGE.findall(text)} or {1}
    if len(lengths) > 1 or min(lengths) < 1:
        raise InvalidArgument(
            f"invalid --publish {text!r}: its ranges do not fit each other", hint="Write 9000-9001:80-81."
        )
    ports = [parse_port(_RANGE.sub(partial(_step, step), text)) for step in range(*lengths)]
    if ports[0].published and len({port.published for port in ports}) < len(ports):
        raise InvalidArgument(
            f"invalid --publish {text!r}: one published port cannot lead to several",
            hint="Publish a range of as many: 9000-9001:80-81.",
        )
    return ports


def _step(step: int, match: re.Match[str]) -> str:
    """A number of the range, `step` after the first."""
    return str(int(match[1]) + step)


def change_ports(spec: types.ServiceSpec, added: Iterable[str], removed: Iterable[str]) -> None:
    """Take these away, then add those. InvalidArgument when there is none to take away.

    A published port leads to one port of the tasks: where it is there already, it leads to the new one.
    """
    ports = list(spec.endpoint.ports)
    for text in removed:
        gone = _named(text, ports)
        if not gone:
            there = ", ".join(map(port_text, ports))
            raise InvalidArgument(
                f"service {spec.name} publishes no port {text}",
                hint=f"It publishes {there}: use one of these, or the tasks' own port."
                if there
                else "It publishes none.",
            )
        ports = [port for port in ports if port not in gone]
    new = [port for text in added for port in parse_ports(text)]
    kept = [port for port in ports if _front(port) not in set(map(_front, new))]
    open_ = set(map(_back, kept))  # who names no published port is content with the one there is
    del spec.endpoint.ports[:]
    spec.endpoint.ports.extend([*kept, *(port for port in new if port.published or _back(port) not in open_)])


def _named(text: str, ports: Sequence[types.PublishedPort]) -> list[types.PublishedPort]:
    """The ports that the text names. A number alone is the tasks' port, or else the published one."""
    named = []
    for wanted in parse_ports(text):
        mode = wanted.mode if "mode=" in text.lower() else None
        same = [port for port in ports if port.protocol == wanted.protocol and mode in (None, port.mode)]
        behind = [port for port in same if port.target == wanted.target]
        if wanted.published:
            named += [port for port in behind if port.published == wanted.published]
        else:
            named += behind or [port for port in same if port.published == wanted.target]
    return named


def _front(port: types.PublishedPort) -> tuple[int, int]:
    return port.published, port.protocol


def _back(port: types.PublishedPort) -> tuple[int, int, int]:
    return port.target, port.protocol, port.mode
