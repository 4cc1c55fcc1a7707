"""The limits of UpdateServiceImage, whose caller may choose a service's tag or digest and nothing else."""

import json
import re
from typing import Final

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, PermissionDenied, Unauthenticated
from swarmnet.core.identity.clients import known_client
from swarmnet.core.ids import STACK_IMAGE_LABEL, STACK_LABEL
from swarmnet.core.orchestrator.image_names import HOST, familiar
from swarmnet.core.orchestrator.registries import DOCKER_HUB, repository_of, without_reference
from swarmnet.core.orchestrator.slots import updates
from swarmnet.core.store.state import State, Transaction
from swarmnet.manager.control.image_digests import Lookup, is_loaded
from swarmnet.manager.identity import Caller, CallerRole
from swarmnet.manager.specs.sent_specs import record_sent_service, sent_form
from swarmnet.manager.specs.service_spec import DIGEST

_REFERENCE: Final = re.compile(rf"(:\w[\w.-]{{0,127}})?(@{DIGEST.pattern})?", re.ASCII)
_NO_REPOSITORY: Final = re.compile(rf"{HOST}|sha256|[0-9a-f]{{12,64}}")
"""The names that stand for the host's files or an image ID."""
_ID_PREFIX: Final = re.compile(r"[0-9a-f]+")
_ASK_OPERATOR: Final = "Ask an operator to make this change."


def check_grant(state: State, caller: Caller, spec: types.ServiceSpec) -> None:
    """Raise PermissionDenied unless the caller is an operator, or may update the images of this stack."""
    if caller.role is CallerRole.CLIENT:
        return
    client = known_client(state, caller.node_id) or types.Client(name=caller.node_id)
    if client.removed:  # during the registry's lookup
        raise Unauthenticated(f"client {caller.node_id} is no longer part of this swarm")
    if not client.update_images:
        raise PermissionDenied(
            f"client {client.name} is read-only",
            hint="Use credentials from `swarmnet swarm credentials create --update-images STACK DIR`.",
        )
    if spec.labels.get(STACK_LABEL) != client.update_images:
        raise PermissionDenied(
            f"client {client.name} may only update stack {client.update_images}, "
            f"and service {spec.name} is not part of it",
            hint=_ASK_OPERATOR,
        )


def allowed_image(state: State, spec: types.ServiceSpec, wanted: str) -> str:
    """Return the service's repository with the tag and digest of `wanted`, which must name that repository.

    The stored spelling is kept, because registry credentials and loaded images are found by it.
    """
    name, reference = without_reference(spec.image), wanted.removeprefix(without_reference(wanted))
    if (
        not wanted
        or ":" in without_reference(wanted).partition("/")[2]
        or not _REFERENCE.fullmatch(reference)
    ):
        raise InvalidArgument(
            f"invalid image reference {wanted!r}", hint="Write it as [REGISTRY/]NAME[:TAG][@sha256:DIGEST]."
        )
    if _NO_REPOSITORY.fullmatch(familiar(name)):
        raise PermissionDenied(
            f"image {spec.image} of service {spec.name} belongs to no repository", hint=_ASK_OPERATOR
        )
    if repository_of(wanted) != repository_of(name):
        raise PermissionDenied(
            f"service {spec.name} can only get another tag or digest of {name}", hint=_ASK_OPERATOR
        )
    image = name + reference
    if image != spec.image and _ID_PREFIX.fullmatch(image):  # an engine would also match it with image IDs
        image += ":latest"
    nodes = list(state.all(types.Node))
    # On Docker Hub, the name of a local build may belong to a stranger.
    if repository_of(name)[0] == DOCKER_HUB and is_loaded(spec.image, nodes) and not is_loaded(image, nodes):
        raise FailedPrecondition(
            f"service {spec.name} runs a loaded image, and no node has loaded {image}",
            hint="Ask an operator to load it with `swarmnet image load --all`.",
        )
    return image


def with_image(
    transaction: Transaction, before: types.ServiceSpec, image: str, found: Lookup
) -> types.ServiceSpec:
    """Return a copy of a stored spec with the image, also in the forms that clients read and send back."""
    _check_confirmed(before, image, found)
    spec, sent = types.ServiceSpec(), sent_form(before)
    spec.CopyFrom(before)
    if image != before.image:
        _set_image(spec, image)
        _set_image(sent, image)
    found.apply(transaction, spec, before)
    if before.HasField("sent") and spec != before:
        record_sent_service(spec, sent)
    return spec


def _check_confirmed(before: types.ServiceSpec, image: str, found: Lookup) -> None:
    """Raise FailedPrecondition if a digest may be outdated, or that of another repository's image.

    A worker would run the latter from its cache. Known platforms prove that the registry sent the manifest.
    """
    if found.error and (found.digest or before.image_digest):
        raise FailedPrecondition(
            f"cannot look up image {image}: {found.error}", hint="Check that it was pushed, and try again."
        )
    if "@" in image and found.digest not in ("", before.image_digest) and not found.platforms:
        raise FailedPrecondition(
            f"the registry did not confirm that it has {image}",
            hint="Check the digest, and that the managers reach the registry, or give only a tag.",
        )


def _set_image(spec: types.ServiceSpec, image: str) -> None:
    # With the old label, `docker stack deploy --resolve-image changed` would not restore its file's image.
    labels = {STACK_IMAGE_LABEL: image} if STACK_IMAGE_LABEL in spec.labels else {}
    spec.image = image
    spec.labels.update(labels)
    del spec.platforms[:]  # they describe the old image
    if spec.as_given:
        try:
            document = json.loads(spec.as_given)
            document["TaskTemplate"]["ContainerSpec"]["Image"] = image
            document["TaskTemplate"].get("Placement", {}).pop("Platforms", None)
            document.get("Labels", {}).update(labels)
            spec.as_given = json.dumps(document, separators=(",", ":")).encode()
        except ValueError, KeyError, TypeError, AttributeError:  # gRPC clients may store any bytes
            spec.as_given = b""


def check_rollback_target(service: types.Service) -> None:
    """Raise FailedPrecondition if a failing image could roll back an operator's change, such as a mount's
    removal.
    """
    if updates.is_unfinished(service) and _settings(service.previous_spec) != _settings(service.spec):
        raise FailedPrecondition(
            f"service {service.spec.name} has an unfinished update of more than its image",
            hint="Try again when it has finished. If it is paused, ask an operator to resume or revert it.",
        )


def _settings(spec: types.ServiceSpec) -> types.ServiceSpec:
    """Return the part of a spec that only an operator may change."""
    rest = types.ServiceSpec()
    rest.CopyFrom(spec)
    for name in ("image_digest", "image_platforms", "image_build", "force_update", "sent", "as_given"):
        rest.ClearField(name)
    _set_image(rest, without_reference(spec.image))
    return rest


def image_warnings(before: types.ServiceSpec, spec: types.ServiceSpec, found: Lookup) -> list[str]:
    """Return the warnings about the image. Those about other settings are for operators."""
    if (
        spec.image != before.image
        or spec.image_digest
        or spec.image_build != before.image_build
        or "@" in spec.image
    ):
        return found.warnings(spec)
    return [f"service {spec.name} already has {spec.image}, without a digest. Give a new build a new tag"]
