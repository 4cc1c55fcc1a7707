"""The digest of a service's image. The leader looks it up once, so that all tasks run the same image.

An image that was loaded onto a worker has no digest, and is never replaced by a registry's image of that
name. Workers do not resolve tags for services: one worker must not choose the code that others run.
"""

from __future__ import annotations

import asyncio
import shlex
from dataclasses import dataclass
from typing import Final

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.compat.features import Feature, is_enabled
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.orchestrator.image_names import HOST, untagged
from swarmnet.core.orchestrator.registries import registry_of
from swarmnet.core.store.state import State, Transaction
from swarmnet.host.registry import jobs
from swarmnet.manager.control.specs.service_spec import check_image

_MAX_CONCURRENT: Final = 8
"""The limit on concurrent lookups, each of which is a process."""


@dataclass(frozen=True, slots=True)
class Lookup:
    """The result of looking up an image: its digest, an error, or neither if it needs no registry."""

    digest: str = ""
    error: str = ""

    def apply(self, transaction: Transaction, spec: types.ServiceSpec, before: types.ServiceSpec) -> None:
        """Set the digest in `spec`. Raise FailedPrecondition if the image is new and no node can get it."""
        unchanged = spec.image == before.image
        spec.image_digest = before.image_digest if unchanged and self.error else self.digest
        if unchanged or self.digest:
            return
        try:
            check_image(spec.image, transaction.scan(types.Node))
        except FailedPrecondition as refusal:
            if not self.error:
                raise
            raise FailedPrecondition(
                f"{refusal.message}, and it cannot be pulled: {self.error}",
                hint=f"Check the name, or run `docker save {shlex.quote(spec.image)} | swarmnet image load "
                "--all`. If only the workers can reach the registry, specify IMAGE@sha256:DIGEST.",
            ) from None

    def warnings(self, spec: types.ServiceSpec) -> list[str]:
        """Return a warning if `spec` was accepted although its registry gave no digest for its image."""
        if not self.error:
            return []
        result = (
            "keep their digest" if spec.image_digest else "need a node with this image or a Docker engine"
        )
        return [f"cannot look up image {spec.image}: {self.error}. The tasks {result}"]


class Resolver:
    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(_MAX_CONCURRENT)

    async def look_up(
        self,
        state: State,
        request: control.CreateServiceRequest | control.UpdateServiceRequest,
        before: types.ServiceSpec,
    ) -> Lookup:
        """Look up the digest of a request's image. `before` is the service's spec; empty for a new one."""
        image = request.spec.image
        if not _is_pulled(state, image):
            return Lookup()
        if digest := image.partition("@")[2]:
            return Lookup(digest)
        auth, stored = request.registry_auth, state.get(store.SecretData, before.registry_auth)
        same_registry = registry_of(image) == registry_of(before.image)
        if not request.HasField("registry_auth") and stored is not None and same_registry:
            auth = types.RegistryAuth.FromString(stored.data)
        try:
            async with self._slots:
                return Lookup(await jobs.resolve(image, auth))
        except FailedPrecondition as error:
            return Lookup(error=error.message)


def _is_pulled(state: State, image: str) -> bool:
    """Report whether workers are to pull an image themselves: none has it loaded, and not all have engines.

    An engine may have a local image of that name, which the managers cannot know.
    """
    if image == HOST or not is_enabled(state, Feature.IMAGE_PULLS):
        return False
    workers = [node.capabilities for node in state.all(types.Node) if node.role == types.ROLE_WORKER]
    if any({image, untagged(image)}.intersection(each.images) for each in workers):
        return False
    return not workers or any("docker" not in each.executors for each in workers)
