"""`swarmnet events`: what has happened in the swarm and what happens, a line each, as docker tells it."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from itertools import chain
from typing import Any, Final

import click

from swarmnet.api.v1 import control_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.connection.manager import Manager
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.durations import parse_time
from swarmnet.cli.output.follow import RETRY_DELAYS_S
from swarmnet.cli.output.formatting import write
from swarmnet.cli.output.output import Document
from swarmnet.cli.parsing.filters import Filter, Matcher
from swarmnet.cli.parsing.groups import Verb
from swarmnet.core.errors import InvalidArgument, OutcomeUnknown, SwarmnetError, Unavailable
from swarmnet.core.text.plain import plain

NOTHING: Final = "-"
"""Stands for the object of an event that has none, such as a call refused to a stranger."""
_TYPES: Final = {
    name.removeprefix("EVENT_TYPE_").lower(): value for name, value in types.EventType.items() if value
}


@click.command(cls=Verb)
@click.option(
    "--since", metavar="TIME", help="Also show what happened since: 2026-11-25T17:00:00Z, or 10m ago as 10m."
)
@click.option("--until", metavar="TIME", help="Stop at this time, written as for --since.")
@click.option("-f", "--filter", "filters", multiple=True, metavar="KEY=VALUE",
              help="Show only what fits; KEY: type, event, scope, network, service, config, "
              "secret, node, name.")  # fmt: skip
@click.option("--format", "format_", default="", metavar="FORMAT", help="json, or a template.")
@click.pass_obj
def events(
    session: Session, since: str | None, until: str | None, filters: tuple[str, ...], format_: str
) -> None:
    """Tell what happens in the swarm: of keys, nodes, networks, services, configs and secrets.

    Without --since only what happens from now on. Every key that is made, handed out, switched to, retired
    or withdrawn is there, every node that was fenced and every call that was refused.

    \b
    Example:
      swarmnet events --since 24h --until 0s --filter type=key
    """
    now = time.time()
    kinds = _kinds(filters)
    wanted = Filter(filters, _matchers(_Hostnames(session.manager)))
    show = _line if not format_ else _formatted(format_)
    request = control_pb2.EventsRequest(types=kinds, follow=until is None or _later(until, now))
    request.since.CopyFrom(parse_time(since if since is not None else "0s", now))
    if until is not None:
        request.until.CopyFrom(parse_time(until, now))
    kept = _kept(session.manager, request) if since is not None else ()
    for event in chain(kept, _followed(session.manager, request)):
        for document in documents(event):
            if wanted(document):
                write(show(document))


def _later(until: str, now: float) -> bool:
    return parse_time(until, now).ToNanoseconds() > now * 1e9


def _kinds(filters: Iterable[str]) -> list[types.EventType.ValueType]:
    """The types that the managers are asked for; empty for all."""
    wanted = [text.partition("=")[2] for text in filters if text.startswith("type=")]
    if unknown := [name for name in wanted if name not in _TYPES]:
        raise InvalidArgument(f"invalid filter 'type={unknown[0]}'", hint=f"There are: {', '.join(_TYPES)}.")
    return [_TYPES[name] for name in wanted]


def _kept(manager: Manager, request: control_pb2.EventsRequest) -> Iterator[types.Event]:
    """The events that there are, many at a time: a message for each costs ten times as much. After an error
    `_followed` goes on, and tells what is wrong, if anything is: 0.1.0 managers support only its call."""
    more = True
    while more:
        try:
            answer = manager.ListEvents(request)
        except SwarmnetError:
            return
        for event in answer.events:
            request.after = event.meta.id
            yield event
        more = answer.more


def _followed(manager: Manager, request: control_pb2.EventsRequest) -> Iterator[types.Event]:
    """All events that there are, in order; a manager that dies is replaced by the next one, which goes on."""
    failures = 0
    while True:
        try:
            for event in manager.Events(request):
                failures = 0
                request.after = event.meta.id
                yield event
        except (Unavailable, OutcomeUnknown):
            if failures == len(RETRY_DELAYS_S):
                raise
        else:
            return
        time.sleep(RETRY_DELAYS_S[failures])
        failures += 1
        manager.leave()


def documents(event: types.Event) -> Iterator[Document]:
    """One document for each thing that the event is about, as docker's JSON has it."""
    kind = types.EventType.Name(event.type).removeprefix("EVENT_TYPE_").lower()
    at_ns = event.meta.created_at.ToNanoseconds()
    for subject in event.subjects or [types.EventSubject()]:
        yield {
            "Type": kind,
            "Action": event.action,
            "Actor": {"ID": subject.id or NOTHING, "Attributes": _attributes(event, subject)},
            "scope": "swarm",
            "time": at_ns // 10**9,
            "timeNano": at_ns,
        }


def _attributes(event: types.Event, subject: types.EventSubject) -> Mapping[str, str]:
    """The attributes in the order of their names, as docker has them."""
    attributes = {
        **event.attributes,
        "name": subject.name,
        "epoch": str(subject.epoch or ""),
        "node": ",".join(event.nodes),
        "reason": event.reason,
        "count": str(event.count or ""),
    }
    return {name: value for name, value in sorted(attributes.items()) if value}


def _line(document: Document) -> str:
    seconds, nanoseconds = divmod(document["timeNano"], 10**9)
    at = datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S")
    actor = document["Actor"]
    attributes = ", ".join(f"{name}={value}" for name, value in actor["Attributes"].items())
    told = f"{at}.{nanoseconds:09}Z {document['Type']} {document['Action']} {actor['ID']}"
    return plain(f"{told} ({attributes})" if attributes else told)


def _formatted(format_: str) -> Callable[[Document], str]:
    from swarmnet.cli.output.template import parse

    return parse("{{json .}}" if format_ == "json" else format_).render


class _Hostnames:
    """Node ids by hostname, asked for when a filter names a node."""

    def __init__(self, manager: Manager) -> None:
        self._manager = manager
        self._known: dict[str, set[str]] | None = None

    def ids(self, hostname: str) -> set[str]:
        if self._known is None:
            self._known = {}
            answer = self._manager.ListNodes(control_pb2.ListNodesRequest())
            for view in answer.nodes:
                self._known.setdefault(view.node.hostname, set()).add(view.node.meta.id)
        return self._known.get(hostname, set())


def _matchers(hostnames: _Hostnames) -> Mapping[str, Matcher[Document]]:
    def node(document: Document, text: str) -> bool:
        attributes = document["Actor"]["Attributes"]
        concerned = set(attributes.get("node", "").split(",")) - {""}
        if document["Type"] == "node":
            concerned.add(document["Actor"]["ID"])
        return any(each.startswith(text) for each in concerned) or bool(concerned & hostnames.ids(text))

    return {
        "type": lambda document, text: document["Type"] == text,
        "event": lambda document, text: document["Action"] == text,
        "scope": lambda document, text: document["Type"] == "key" and _is_named(document, text),
        "network": lambda document, text: (
            document["Type"] in {"network", "key"} and _is_named(document, text)
        ),
        "service": lambda document, text: document["Type"] == "service" and _is_named(document, text),
        "config": lambda document, text: document["Type"] == "config" and _is_named(document, text),
        "secret": lambda document, text: document["Type"] == "secret" and _is_named(document, text),
        "node": node,
        "name": lambda document, text: document["Actor"]["Attributes"].get("name") == text,
    }


def _is_named(document: Document, text: str) -> bool:
    """Whether the text is the beginning of the object's id, or the object's name."""
    actor: Any = document["Actor"]
    return str(actor["ID"]).startswith(text) or actor["Attributes"].get("name") == text
