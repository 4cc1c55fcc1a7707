"""Docker Engine API format of secrets, configs and registry credentials."""

from base64 import b64decode, b64encode
from typing import Final, NamedTuple

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.docker.filters import Predicates, has_label
from swarmnet.core.docker.json_fields import Fields, parse, reject_unread_fields
from swarmnet.core.docker.objects import Document, meta, ordered
from swarmnet.core.errors import InvalidArgument

LABELS_ONLY: Final = "only updates to Labels are allowed"

FILTERS: Final[Predicates[Document]] = {
    "id": lambda each, value: each["ID"].startswith(value),
    "name": lambda each, value: each["Spec"]["Name"].startswith(value),
    "names": lambda each, value: each["Spec"]["Name"] == value,
    "label": lambda each, value: has_label(each["Spec"]["Labels"], value),
}


def blob_document(blob: types.Secret | types.Config) -> Document:
    """Return a secret or config as Docker API JSON, with the config's data if present (lists omit it)."""
    spec: Document = {"Name": blob.name, "Labels": ordered(blob.labels)}
    if blob.template_driver:
        spec["Templating"] = {"Name": blob.template_driver}
    if isinstance(blob, types.Config) and blob.data:
        spec["Data"] = b64encode(blob.data).decode()
    return meta(blob.meta) | {"Spec": spec}


class BlobRequest(NamedTuple):
    name: str
    labels: dict[str, str]
    data: bytes | None
    """The new data, or None to keep the current data."""
    template_driver: str = ""


def blob_request(document: object, what: str) -> BlobRequest:
    """Parse a Docker API request to create or update a secret or config.

    Raise InvalidArgument for unsupported fields, such as a secret driver. `what` names the object type in
    that error.
    """
    body = Fields(document)
    request = BlobRequest(
        body.text("Name"),
        body.labels("Labels"),
        _decode_base64(body.text("Data"), "Data") or None,
        body.fields("Templating").text("Name"),
    )
    reject_unread_fields(body, what)
    return request


def secret_update(request: BlobRequest, current: types.Secret, version: int) -> control.UpdateSecretRequest:
    """Build the request that updates a secret's labels. Raise InvalidArgument for any other change.

    The data is passed on for the managers to compare, because they never return a secret's data.
    """
    _check_immutable(request, current)
    return control.UpdateSecretRequest(
        ref=current.meta.id, labels=request.labels, data=request.data, version=version
    )


def config_update(request: BlobRequest, current: types.Config, version: int) -> control.UpdateConfigRequest:
    """Build the request that updates a config's labels. Raise InvalidArgument for any other change.

    `current` must include the config's data.
    """
    _check_immutable(request, current)
    if request.data not in (None, current.data):
        raise InvalidArgument(
            LABELS_ONLY, hint=f"To change the data, replace {current.name} with a new config."
        )
    return control.UpdateConfigRequest(ref=current.meta.id, labels=request.labels, version=version)


def _check_immutable(request: BlobRequest, current: types.Secret | types.Config) -> None:
    """Raise InvalidArgument if the request changes the name or the template driver."""
    if request.name not in ("", current.name):
        raise InvalidArgument(LABELS_ONLY, hint=f"To rename {current.name}, create it again.")
    if request.template_driver != current.template_driver:
        raise InvalidArgument(
            LABELS_ONLY, hint=f"To change the template driver, recreate {current.name} under a new name."
        )


def registry_auth(header: str) -> types.RegistryAuth | None:
    """Parse the X-Registry-Auth header. Return None if it has no credentials (clients then send `{}`)."""
    standard = header.replace("-", "+").replace("_", "/")  # clients use either alphabet
    raw = _decode_base64(standard, "X-Registry-Auth")
    body = Fields(parse(raw))
    credentials = types.RegistryAuth(
        username=body.text("username"),
        password=body.text("password"),
        identity_token=body.text("identitytoken"),
    )
    return credentials if credentials.ListFields() else None


def _decode_base64(text: str, what: str) -> bytes:
    """Decode base64 with optional padding. The error omits the text, which may be a secret."""
    try:
        return b64decode(text + "=" * (-len(text) % 4))
    except ValueError:
        raise InvalidArgument(f"{what} is not base64") from None
