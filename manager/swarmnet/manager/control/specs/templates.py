"""What templates of services, secrets and configs must be like: held against a made-up task."""

from __future__ import annotations

from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Iterable
from dataclasses import replace
from functools import partial

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.limits import MAX_FILLED_BYTES, MAX_PLACEHOLDERS
from swarmnet.core.orchestrator import contents
from swarmnet.core.orchestrator.templates import (
    GOLANG,
    OPENING,
    TemplateContext,
    as_text,
    count_placeholders,
    expand_pieces,
    expand_spec,
    file_context,
    sample_context,
    too_long_error,
)
from swarmnet.core.store.state import Transaction


class _EveryLabel(dict[str, str]):
    """The labels of a service that is not known yet."""

    def __contains__(self, _: object) -> bool:
        return True

    def __missing__(self, _: str) -> str:
        return ""


def check_template(driver: str, data: bytes) -> None:
    """Checks the template in a secret or config. What it asks for of a service is checked again with each
    service that uses it."""
    if driver not in ("", GOLANG):
        raise InvalidArgument(f"unknown template driver {driver!r}", hint=f"Use {GOLANG}, or none.")
    if driver:
        if data.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
            raise InvalidArgument(
                "the template is in UTF-16, where no placeholder is found", hint="Save it as UTF-8."
            )
        nothing = types.ServiceSpec()
        facts = replace(sample_context(nothing), labels=_EveryLabel())
        _measure([as_text(data)], file_context(facts, nothing, lambda kind, path: b""), "it")


def sample(spec: types.ServiceSpec) -> types.ServiceSpec:
    """The spec as one of its tasks could have it. InvalidArgument."""
    if not (number := count_placeholders(spec)):
        return spec
    if number > MAX_PLACEHOLDERS:
        raise InvalidArgument(
            f"a service can have {MAX_PLACEHOLDERS} placeholders, and this one has {number}",
            hint="Put long texts into a config.",
        )
    filled = types.ServiceSpec()
    filled.CopyFrom(spec)
    expand_spec(filled, sample_context(spec))
    return filled


def check_templates(
    transaction: Transaction, spec: types.ServiceSpec, before: types.ServiceSpec | None = None
) -> None:
    """`before`: what the service was. Its environment may have what a release took that knew no templates:
    what had no meaning then needs none."""
    old = set[str]()
    if before is not None:
        then = sample_context(before)
        old = {entry for entry in before.env if OPENING in entry and not _has_meaning(entry, then)}
    subject = sample_context(spec)
    _measure((entry for entry in spec.env if entry not in old), subject, "the environment")
    filled = sample(spec)
    inside = file_context(subject, filled, partial(contents.read_at_path, transaction, spec))
    for _, each in contents.templates(transaction, spec):
        _measure([as_text(contents.read_data(transaction, each))], inside, each.name)


def _has_meaning(text: str, subject: TemplateContext) -> bool:
    try:
        return all(piece is not None for piece in expand_pieces(text, subject))
    except InvalidArgument:
        return False


def _measure(texts: Iterable[str], subject: TemplateContext, what: str) -> None:
    left = MAX_FILLED_BYTES
    for text in texts:
        for piece in expand_pieces(text, subject) if OPENING in text else ():
            left -= len(piece)
            if left < 0:
                raise too_long_error(what)
