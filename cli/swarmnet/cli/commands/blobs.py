"""Options and output shared by the config and secret commands."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

import click

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.output.durations import ago, rfc3339
from swarmnet.cli.output.printing import (
    Listing,
    Row,
    collect_results,
    echo,
    exit_on_errors,
    labels_text,
    print_pairs,
    sorted_map,
)
from swarmnet.cli.parsing.filters import Matcher, has_label
from swarmnet.core.errors import InvalidArgument

Blob: TypeAlias = types.Config | types.Secret

BLOBS: Final = Listing(
    {"ID": "ID", "Name": "NAME", "CreatedAt": "CREATED", "UpdatedAt": "UPDATED", "Labels": "LABELS"},
    shown=("ID", "Name", "CreatedAt", "UpdatedAt"),
)
FILTERS: Final[Mapping[str, Matcher[Blob]]] = {
    "name": lambda each, text: text in each.name,
    "id": lambda each, text: each.meta.id.startswith(text),
    "label": lambda each, text: has_label(each.labels, text),
}


template_driver = click.option(
    "--template-driver",
    "driver",
    default="",
    metavar="DRIVER",
    help='Template driver. golang expands {{.Task.Slot}}, {{env "PORT"}} and others for each task.',
)


def read_content(file: str) -> bytes:
    """Read a file, or standard input for `-`. Raise InvalidArgument if it cannot be read."""
    if file == "-":
        return sys.stdin.buffer.read()
    try:
        return Path(file).read_bytes()
    except OSError as error:
        raise InvalidArgument(
            f"error reading content from {file!r}: {error.strerror}",
            hint="Give a readable file, or - for standard input.",
        ) from error


def blob_row(blob: Blob) -> Row:
    return {
        "ID": blob.meta.id,
        "Name": blob.name,
        "CreatedAt": ago(blob.meta.created_at),
        "UpdatedAt": ago(blob.meta.updated_at),
        "Labels": labels_text(blob.labels),
    }


def blob_document(blob: Blob, **more: str) -> Mapping[str, Any]:
    """Return the `inspect` document of a secret or config, with `more` added to its Spec."""
    return {
        "ID": blob.meta.id,
        "Version": {"Index": blob.meta.version},
        "CreatedAt": rfc3339(blob.meta.created_at),
        "UpdatedAt": rfc3339(blob.meta.updated_at),
        "Spec": {
            "Name": blob.name,
            "Labels": sorted_map(blob.labels),
            **({"Templating": {"Name": blob.template_driver}} if blob.template_driver else {}),
            **more,
        },
    }


def print_blobs(refs: Iterable[str], find: Callable[[str], Blob]) -> None:
    """Print secrets or configs for `inspect --pretty`. Only configs include their data."""
    found, errors = collect_results(refs, find)
    for blob in found:
        lines = (
            ("ID", blob.meta.id),
            ("Name", blob.name),
            ("Labels", sorted_map(blob.labels)),
            ("Driver", blob.template_driver),
            ("Created at", rfc3339(blob.meta.created_at)),
            ("Updated at", rfc3339(blob.meta.updated_at)),
        )
        print_pairs((heading, value) for heading, value in lines if value)
        if isinstance(blob, types.Config):
            echo(f"Data:\n{blob.data.decode(errors='replace')}")
        echo()
    exit_on_errors(errors)
