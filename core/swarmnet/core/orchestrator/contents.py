"""Lookup of the data of secrets and configs, and of those that are templates."""

from typing import TypeAlias

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import NotFound
from swarmnet.core.store.state import State, Transaction

Objects: TypeAlias = State | Transaction
Blob: TypeAlias = types.Secret | types.Config


def read_data(objects: Objects, blob: Blob) -> bytes:
    if isinstance(blob, types.Config):
        return blob.data
    stored = objects.peek(store.SecretData, blob.meta.id)
    return stored.data if stored is not None else b""


def read_at_path(objects: Objects, spec: types.ServiceSpec, kind: str, path: str) -> bytes:
    """Return the data of the secret or config (`kind`) that a service mounts at `path`, or raise NotFound."""
    references = spec.secrets if kind == "secret" else spec.configs
    id_ = next((each.id for each in references if each.target == path), "")
    blob = objects.peek(types.Secret, id_) if kind == "secret" else objects.peek(types.Config, id_)
    if blob is None:
        raise NotFound(
            f"a template asks for the {kind} at {path}, which service {spec.name} does not have",
            hint=f"Add it to the service with --{kind} source=NAME,target={path}.",
        )
    return read_data(objects, blob)


def templates(objects: Objects, spec: types.ServiceSpec) -> list[tuple[types.FileReference, Blob]]:
    """Return the service's secrets and configs that are templates, each with its reference in the spec."""
    if not (spec.secrets or spec.configs):  # fast path: this runs for every task of every assignment
        return []
    secrets = ((each, objects.peek(types.Secret, each.id)) for each in spec.secrets)
    configs = ((each, objects.peek(types.Config, each.id)) for each in spec.configs)
    return [
        (reference, blob)
        for pairs in (secrets, configs)
        for reference, blob in pairs
        if blob is not None and blob.template_driver
    ]
