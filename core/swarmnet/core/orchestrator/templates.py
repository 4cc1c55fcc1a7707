"""Templates in a service's options, secrets and configs, expanded for each task.

      {{.Service.Name}}                       one of FIELDS
      {{index .Service.Labels "zone"}}        a service label; also {{.Service.Labels.zone}}
      {{secret "password"}} {{env "PORT"}}    one of FUNCTIONS; only in secrets and configs
      {{"{{"}}                                a string literal, here two braces

This is the subset of Go templates that docker documents. Any other placeholder is rejected.
"""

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
"""The only supported template driver for secrets and configs."""
FIELDS: Final = (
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
_ESCAPES: Final = {"n": "\n", "t": "\t", "r": "\r", '"': '"', "\\": "\\"}


@dataclass(frozen=True, slots=True)
class TemplateContext:
    """The values available to one task's templates. `functions` is set only for secrets and configs."""

    fields: Mapping[str, str]
    labels: Mapping[str, str]
    functions: Mapping[str, Callable[[str], str]] = field(default_factory=dict)


def task_context(task: types.Task, node: types.Node) -> TemplateContext:
    """Return the template context of a task on a node."""
    capabilities, name = node.capabilities, task_name(task.spec.name, task.slot, task.node_id)
    values = (
        task.service_id,
        task.spec.name,
        f"map[{' '.join(f'{key}:{value}' for key, value in sorted(task.spec.labels.items()))}]",
        task.meta.id,
        f"{name}.{task.meta.id}",
        str(task.slot or task.node_id),
        task.node_id,
        node.hostname,
        capabilities.os or "linux",
        capabilities.architecture,
    )
    return TemplateContext(dict(zip(FIELDS, values, strict=True)), task.spec.labels)


def sample_context(spec: types.ServiceSpec) -> TemplateContext:
    """Return a template context for a made-up task and node, to validate a service's templates."""
    id_ = "x" * ID_LENGTH
    node = types.Node(
        meta=types.Meta(id=id_), hostname="node", capabilities=types.NodeCapabilities(architecture="x86_64")
    )
    return task_context(
        types.Task(meta=types.Meta(id=id_), service_id=id_, slot=1, node_id=id_, spec=spec), node
    )


def expand(text: str, context: TemplateContext, limit: int = MAX_FILLED_BYTES) -> str:
    """Expand the placeholders in `text`.

    Raise InvalidArgument for an unknown placeholder, or if the result is longer than `limit`.
    """
    if OPENING not in text:
        return text
    filled = []
    for piece in expand_pieces(text, context):
        limit -= len(piece)
        if limit < 0:
            raise too_long_error("a template")
        filled.append(piece)
    return "".join(filled)


def too_long_error(what: str) -> InvalidArgument:
    return InvalidArgument(
        f"{what} is longer than {MAX_FILLED_BYTES} bytes with its placeholders filled in",
        hint="Use fewer placeholders or shorter values.",
    )


def expand_pieces(text: str, context: TemplateContext) -> Iterator[str]:
    """Yield the expanded text in pieces, so that the caller can stop before building an oversized result."""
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
        yield _value(_WORD.findall(action.removeprefix("-").removesuffix("-")), context, match[0])
        at = match.end()


def _value(words: Sequence[str], context: TemplateContext, placeholder: str) -> str:
    match words:
        case [path] if path in context.fields:
            return context.fields[path]
        case [path] if path.startswith(f"{_LABELS}."):
            return _label(context, path.removeprefix(f"{_LABELS}."))
        case ["index", labels, key] if labels == _LABELS and (name := _literal(key)) is not None:
            return context.labels.get(name, "")
        case [function, argument] if (
            function in context.functions and (name := _literal(argument)) is not None
        ):
            return context.functions[function](name)
        case [word] if (literal := _literal(word)) is not None:
            return literal
    raise _unknown(placeholder, files=bool(context.functions))


def _label(context: TemplateContext, name: str) -> str:
    if name not in context.labels:
        raise InvalidArgument(
            f"a template asks for the label {name!r}, which the service does not have",
            hint=f"Add it with --label {name}=VALUE.",
        )
    return context.labels[name]


def _literal(word: str) -> str | None:
    if word[:1] == "`":
        return word[1:-1]
    if word[:1] != '"' or any(found[1] not in _ESCAPES for found in _ESCAPED.finditer(word)):
        return None
    return _ESCAPED.sub(lambda found: _ESCAPES[found[1]], word[1:-1])


def _unknown(placeholder: str, *, files: bool = False) -> InvalidArgument:
    functions = "".join(f', {{{{{each} "NAME"}}}}' for each in FUNCTIONS) if files else ""
    return InvalidArgument(
        f"the placeholder {placeholder} is not known",
        hint=f'Use {", ".join(FIELDS)}{functions}. For two literal braces, write {{{{"{{{{"}}}}.',
    )


def expand_spec(spec: types.ServiceSpec, context: TemplateContext) -> None:
    """Expand the templates in a spec's hostname, mounts and environment, in place and under one size limit.

    The hostname and mounts were validated earlier. A variable with an invalid template is left unchanged,
    because specs from before templates may hold any value.
    """
    left = MAX_FILLED_BYTES

    def filled(text: str) -> str:
        nonlocal left
        if OPENING in text:
            text = expand(text, context, left)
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
    """Report whether the spec has placeholders. Secrets and configs are not examined."""
    # Searching the serialized spec is five times faster, and a new leader calls this for every task.
    return OPENING.encode() in spec.SerializeToString() and any(OPENING in text for text in _texts(spec))


def count_placeholders(spec: types.ServiceSpec) -> int:
    """Count the placeholders in the spec. Secrets and configs are not examined."""
    return sum(text.count(OPENING) for text in _texts(spec))


def _texts(spec: types.ServiceSpec) -> Iterator[str]:
    """Yield the strings of a spec that may contain templates."""
    yield spec.hostname
    yield from spec.env
    for mount in spec.mounts:
        yield from (mount.source, mount.target)
        yield from (*mount.volume_options.values(), *mount.volume_labels.values())


def file_context(
    context: TemplateContext, spec: types.ServiceSpec, read: Callable[[str, str], bytes]
) -> TemplateContext:
    """Return the context for templated secrets and configs, which adds the functions env, secret and config.

    `spec` must already be expanded. `read(kind, path)` returns the unexpanded data of the secret or config at
    a path in the task.
    """
    env = dict(entry.partition("=")[::2] for entry in spec.env)
    functions: Mapping[str, Callable[[str], str]] = {
        "env": lambda name: env.get(name, ""),
        "secret": lambda name: as_text(read("secret", _absolute("/run/secrets/", name))),
        "config": lambda name: as_text(read("config", _absolute("/", name))),
    }
    return TemplateContext(context.fields, context.labels, functions)


def as_text(data: bytes) -> str:
    """Decode arbitrary bytes to a string that `as_bytes` converts back without loss."""
    return data.decode(errors="surrogateescape")


def as_bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _absolute(folder: str, name: str) -> str:
    return name if name.startswith("/") else folder + name
