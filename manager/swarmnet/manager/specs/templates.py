"""Validation of the templates in services, secrets and configs, by expanding them for a sample task."""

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
    """A label map that contains every key, standing in for the labels of a service that is not known yet."""

    def __contains__(self, _: object) -> bool:
        return True

    def __missing__(self, _: str) -> str:
        return ""


def check_template(driver: str, data: bytes) -> None:
    """Raise InvalidArgument if a secret's or config's template driver or template is invalid.

    References to a service's labels and files are checked later, for each service that uses the template.
    """
    if driver not in ("", GOLANG):
        raise InvalidArgument(f"unknown template driver {driver!r}", hint=f"Use {GOLANG}, or none.")
    if driver:
        if data.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
            raise InvalidArgument(
                "the template is in UTF-16, so its placeholders cannot be recognized",
                hint="Save it as UTF-8.",
            )
        empty_spec = types.ServiceSpec()
        context = replace(sample_context(empty_spec), labels=_EveryLabel())
        _check_expanded_size(
            [as_text(data)], file_context(context, empty_spec, lambda kind, path: b""), "the template"
        )


def expand_for_sample_task(spec: types.ServiceSpec) -> types.ServiceSpec:
    """Return the spec with its templates expanded for a sample task. Raise InvalidArgument if that fails."""
    if not (number := count_placeholders(spec)):
        return spec
    if number > MAX_PLACEHOLDERS:
        raise InvalidArgument(
            f"a service can have at most {MAX_PLACEHOLDERS} placeholders, but this one has {number}",
            hint="Move long templates into a config.",
        )
    filled = types.ServiceSpec()
    filled.CopyFrom(spec)
    expand_spec(filled, sample_context(spec))
    return filled


def check_templates(
    transaction: Transaction, spec: types.ServiceSpec, before: types.ServiceSpec | None = None
) -> None:
    """Check that the templates in a spec's environment, secrets and configs expand within the size limit.

    Environment entries that were already invalid in `before`, the previous spec, are skipped: a release
    without templates may have accepted them.
    """
    old = set[str]()
    if before is not None:
        old_context = sample_context(before)
        old = {entry for entry in before.env if OPENING in entry and not _is_expandable(entry, old_context)}
    context = sample_context(spec)
    _check_expanded_size((entry for entry in spec.env if entry not in old), context, "the environment")
    filled = expand_for_sample_task(spec)
    file_scope = file_context(context, filled, partial(contents.read_at_path, transaction, spec))
    for _, each in contents.templates(transaction, spec):
        _check_expanded_size([as_text(contents.read_data(transaction, each))], file_scope, each.name)


def _is_expandable(text: str, context: TemplateContext) -> bool:
    try:
        return all(piece is not None for piece in expand_pieces(text, context))
    except InvalidArgument:
        return False


def _check_expanded_size(texts: Iterable[str], context: TemplateContext, what: str) -> None:
    remaining = MAX_FILLED_BYTES
    for text in texts:
        for piece in expand_pieces(text, context) if OPENING in text else ():
            remaining -= len(piece)
            if remaining < 0:
                raise too_long_error(what)
