"""Placeholders that a service's texts and files may have, filled in for each task.

    {{.Service.Name}}                       a fact: FACTS has them all
    {{index .Service.Labels "zone"}}        a label of the service; also {{.Service.Labels.zone}}
    {{secret "password"}} {{env "PORT"}}    in files alone: FUNCTIONS has them all
    {{"{{"}}                                a text as it is, here two braces

This is the part of Go's templates that docker documents. Everything else is refused by name.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.ids import ID_LENGTH
from swarmnet.core.limits import MAX_FILLED_BYTES
from swarmnet.core.orchestrator.task_display import task_name

OPENING: Final = "{{"
GOLANG: Final = "golang"
"""The only driver of secrets and configs that are templates."""
FACTS: Final = (
    ".Service.ID",
    ".Service.Name",
    ".Service.Labels",
    ".Task.ID",
    ".Task.Name",
    ".Task.Slot",
    ".Node.ID",
    ".Node.Hostname",
    ".Node.Platform.OS",
    ".Node.Platform.Architecture",
)
FUNCTIONS: Final = ("env", "secret", "config")
_LABELS: Final = ".Service.Labels"
_ACTION: Final = re.compile(r'\{\{((?:"(?:[^"\\\n]|\\.)*+"|`[^`]*+`|[^"`{}])*+)\}\}')
_WORD: Final = re.compile(r'"(?:[^"\\]|\\.)*+"|`[^`]*+`|[^\s"`]++')
_ESCAPED: Final = re.compile(r"\\(.)")
_LETTERS: Final = {"n": "\n", "t": "\t", "r": "\r", '"': '"', "\\": "\\"}


@dataclass(frozen=True, slots=True)
class Subject:
    """What is known of one task. `read` has the functions that files may call, each of which takes one
    argument."""

    facts: Mapping[str, str]
    labels: Mapping[str, str]
    read: Mapping[str, Callable[[str], str]] = field(default_factory=dict)


def subject_of(task: types.Task, node: types.Node) -> Subject:
    """What is known of a task that is on this node."""
    has, name = node.capabilities, task_name(task.spec.name, task.slot, task.node_id)
    values = (
        task.service_id,
        task.spec.name,
        f"map[{' '.join(f'{key}:{value}' for key, value in sorted(task.spec.labels.items()))}]",
        task.meta.id,
        f"{name}.{task.meta.id}",
        str(task.slot or task.node_id),
        task.node_id,
        node.hostname,
        has.os or "linux",
        has.architecture,
    )
    return Subject(dict(zip(FACTS, values, strict=True)), task.spec.labels)


def sample_of(spec: types.ServiceSpec) -> Subject:
    """Some task of the service, on some node."""
    id_ = "x" * ID_LENGTH
    node = types.Node(
        meta=types.Meta(id=id_), hostname="node", capabilities=types.NodeCapabilities(architecture="x86_64")
    )
    return subject_of(
        types.Task(meta=types.Meta(id=id_), service_id=id_, slot=1, node_id=id_, spec=spec), node
    )


def fill(text: str, subject: Subject, most: int = MAX_FILLED_BYTES) -> str:
    """The text with its placeholders filled in. InvalidArgument names the first placeholder that has no
    meaning, or says that the text gets too long."""
    if OPENING not in text:
        return text
    filled = []
    for piece in pieces(text, subject):
        most -= len(piece)
        if most < 0:
            raise too_long("a template")
        filled.append(piece)
    return "".join(filled)


def too_long(what: str) -> InvalidArgument:
    return InvalidArgument(
        f"{what} is longer than {MAX_FILLED_BYTES} bytes with its placeholders filled in",
        hint="Use fewer of them, or shorter values.",
    )


def pieces(text: str, subject: Subject) -> Iterator[str]:
    """The parts of the filled-in text, one after the other, so that a text that is too long is never made as
    a whole."""
    at, strip = 0, False
    while True:
        start = text.find(OPENING, at)
        literal = text[at : start if start >= 0 else len(text)]
        literal = literal.lstrip() if strip else literal
        if start < 0:
            yield literal
            return
        if (match := _ACTION.match(text, start)) is None:
            raise _unknown(text[start : start + 40].split("}}", maxsplit=1)[0])
        action = match[1]
        yield literal.rstrip() if action[:1] == "-" and action[1:2].isspace() else literal
        strip = action[-1:] == "-" and action[-2:-1].isspace()
        yield _value(_WORD.findall(action.removeprefix("-").removesuffix("-")), subject, match[0])
        at = match.end()


def _value(words: Sequence[str], subject: Subject, whole: str) -> str:
    match words:
        case [fact] if fact in subject.facts:
            return subject.facts[fact]
        case [fact] if fact.startswith(f"{_LABELS}."):
            return _label(subject, fact.removeprefix(f"{_LABELS}."))
        case ["index", labels, key] if labels == _LABELS and (name := _literal(key)) is not None:
            return subject.labels.get(name, "")
        case [function, argument] if function in subject.read and (name := _literal(argument)) is not None:
            return subject.read[function](name)
        case [word] if (literal := _literal(word)) is not None:
            return literal
    raise _unknown(whole, files=bool(subject.read))


def _label(subject: Subject, name: str) -> str:
    if name not in subject.labels:
        raise InvalidArgument(
            f"a template asks for the label {name!r}, which the service does not have",
            hint=f"Add it with --label {name}=VALUE.",
        )
    return subject.labels[name]


def _literal(word: str) -> str | None:
    if word[:1] == "`":
        return word[1:-1]
    if word[:1] != '"' or any(found[1] not in _LETTERS for found in _ESCAPED.finditer(word)):
        return None
    return _ESCAPED.sub(lambda found: _LETTERS[found[1]], word[1:-1])


def _unknown(whole: str, *, files: bool = False) -> InvalidArgument:
    functions = "".join(f', {{{{{each} "NAME"}}}}' for each in FUNCTIONS) if files else ""
    return InvalidArgument(
        f"the placeholder {whole} is not known",
        hint=f'There are {", ".join(FACTS)}{functions}. Two braces as they are: {{{{"{{{{"}}}}.',
    )


def fill_spec(spec: types.ServiceSpec, subject: Subject) -> None:
    """Fills in, in place, the hostname and the mounts, whose placeholders were checked, and those
    placeholders of the environment that have a meaning. The others stay as they are, because release 0.1.0
    had no templates. There is one limit for all texts together."""
    left = MAX_FILLED_BYTES

    def filled(text: str) -> str:
        nonlocal left
        if OPENING in text:
            text = fill(text, subject, left)
            left -= len(text)
        return text

    spec.hostname = filled(spec.hostname)
    for mount in spec.mounts:
        mount.source, mount.target = filled(mount.source), filled(mount.target)
        for pairs in (mount.volume_options, mount.volume_labels):
            for name, value in list(pairs.items()):
                pairs[name] = filled(value)
    for place, entry in enumerate(spec.env):
        if OPENING in entry:
            with suppress(InvalidArgument):
                spec.env[place] = filled(entry)


def has_templates(spec: types.ServiceSpec) -> bool:
    """Whether the service has placeholders, its files not counted."""
    # Most have none anywhere, which their bytes tell in a fifth of the time. A new leader asks for each task.
    return OPENING.encode() in spec.SerializeToString() and any(OPENING in text for text in _texts(spec))


def count_placeholders(spec: types.ServiceSpec) -> int:
    """The number of the service's placeholders, its files not counted."""
    return sum(text.count(OPENING) for text in _texts(spec))


def _texts(spec: types.ServiceSpec) -> Iterator[str]:
    """The texts that `fill_spec` fills in."""
    yield spec.hostname
    yield from spec.env
    for mount in spec.mounts:
        yield from (mount.source, mount.target)
        yield from (*mount.volume_options.values(), *mount.volume_labels.values())


def of_files(subject: Subject, spec: types.ServiceSpec, read: Callable[[str, str], bytes]) -> Subject:
    """The subject for the contents of secrets and configs. `spec` is filled in already. `read` takes the kind
    of a file (secret or config) and its path in the task, and returns its contents, not filled in."""
    env = dict(entry.partition("=")[::2] for entry in spec.env)
    functions: Mapping[str, Callable[[str], str]] = {
        "env": lambda name: env.get(name, ""),
        "secret": lambda name: as_text(read("secret", _below("/run/secrets/", name))),
        "config": lambda name: as_text(read("config", _below("/", name))),
    }
    return Subject(subject.facts, subject.labels, functions)


def as_text(data: bytes) -> str:
    """The data as text, which `as_bytes` turns back into the same bytes, whatever they are."""
    return data.decode(errors="surrogateescape")


def as_bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _below(folder: str, name: str) -> str:
    return name if name.startswith("/") else folder + name
