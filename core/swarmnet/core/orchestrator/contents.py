"""What secrets and configs hold, and which of a service's are templates."""

from __future__ import annotations

from typing import TypeAlias

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NotFound
from swarmnet.core.store.state import State, Transaction

Objects: TypeAlias = State | Transaction
Blob: TypeAlias = types.Secret | types.Config


def held(objects: Objects, blob: Blob) -> bytes:
    if isinstance(blob, types.Config):
        return blob.data
    kept = objects.peek(store.SecretData, blob.meta.id)
    return kept.data if kept is not None else b""


def at(objects: Objects, spec: types.ServiceSpec, kind: str, path: str) -> bytes:
    """The contents of the secret or config (`kind`) that the service has at this path. NotFound."""
    references = spec.secrets if kind == "secret" else spec.configs
    id_ = next((each.id for each in references if each.target == path), "")
    subject = objects.peek(types.Secret, id_) if kind == "secret" else objects.peek(types.Config, id_)
    if subject is None:
        raise NotFound(
            f"a template asks for the {kind} at {path}, which service {spec.name} does not have",
            hint=f"Give it to the service: --{kind} source=NAME,target={path}.",
        )
    return held(objects, subject)


def templates(objects: Objects, spec: types.ServiceSpec) -> list[tuple[types.FileReference, Blob]]:
    """The service's secrets and configs that are templates, to be filled in for each task."""
    if not (spec.secrets or spec.configs):  # as most: each assignment asks for each of its tasks
        return []
    secrets = ((each, objects.peek(types.Secret, each.id)) for each in spec.secrets)
    configs = ((each, objects.peek(types.Config, each.id)) for each in spec.configs)
    return [
        (reference, subject)
        for pairs in (secrets, configs)
        for reference, subject in pairs
        if subject is not None and subject.template_driver
    ]
