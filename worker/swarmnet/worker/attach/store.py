"""`swarmnet attach`: leases from a cluster store, for the namespaces of running processes."""

from __future__ import annotations

import os
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from swarmnet.api.v1 import local_pb2 as local
from swarmnet.api.v1 import shared_pb2 as shared
from swarmnet.core.errors import FailedPrecondition, NotFound
from swarmnet.core.ids import make_id
from swarmnet.core.network.leases import Egress, Grants, Identity, Key, Lease, State
from swarmnet.worker.attach.attacher import Attacher, Request
from swarmnet.worker.attach.contract import BadNamespace
from swarmnet.worker.attach.mounts import Mounts, Namespace
from swarmnet.worker.compat import legacy_attachments
from swarmnet.worker.compat.store_records import new_record
from swarmnet.worker.network.interface import local_endpoints
from swarmnet.worker.network.kvstore.local_endpoints import LocalEndpoints

_OWNER: Final = "process"


class StoreLeases:
    """The cluster store as a lease source. A key holds the process's id and the lease's."""

    replaces_lost = False

    def __init__(self, host_id: str, endpoints: LocalEndpoints) -> None:
        self._host_id, self._endpoints = host_id, endpoints

    def is_connected(self) -> bool:
        return True  # each request to the store has its own timeout and error

    def check(self, fixed_address: str) -> None:
        if fixed_address:
            raise FailedPrecondition("a cluster store grants no fixed addresses")

    async def check_network(self, network: str) -> None:
        """Do nothing: `acquire` reads the network."""

    async def acquire(self, key: Key, network: str, names: Sequence[str], address: str) -> str:
        _, pid, id_ = key
        await self._endpoints.claim(network, new_record(id_, self._host_id, names[0], pid=int(pid)))
        return id_

    async def rename(self, lease_id: str, names: Sequence[str]) -> None:
        raise FailedPrecondition("an endpoint in a cluster store cannot be renamed")

    def grants(self) -> Grants:
        own = {id_: each.task.attachments for id_, each in self._endpoints.by_id.items() if each.pid}
        usable = own.keys() - self._endpoints.ending
        return Grants({id_: local_endpoints(own[id_])[0] for id_ in usable}, frozenset(own))


async def attach_process(attacher: Attacher, request: local.ConnectRequest) -> local.ConnectResponse:
    """Attach a process. Raise NotFound without it, and FailedPrecondition if it uses the host's network."""
    pid, id_ = request.pid, make_id(secrets.token_bytes(16))
    _check_process(pid)
    key, name = Key(_OWNER, str(pid), id_), new_record(id_, "", request.name).name
    lease = await attacher.attach(Request(key, Namespace(_namespace_of(pid)), request.network, "", [name]))
    return local.ConnectResponse(task_id=id_, name=name, address=lease.endpoint.addresses[0])


def resume_process(attacher: Attacher, record: shared.SharedEndpoint, sandbox: Path, folder: Path) -> bool:
    """Report whether a process is still attached. If an older release attached it, record its lease."""
    id_, path = record.task.meta.id, _namespace_of(record.pid)
    if (lease := attacher.get(key := Key(_OWNER, str(record.pid), id_))) is not None:
        return attacher.is_running(lease)
    with suppress(OSError, ValueError, BadNamespace):
        interface, has_egress = legacy_attachments.process_interface(sandbox)
        if sandbox.samefile(path):
            (endpoint,) = local_endpoints(record.task.attachments)
            mount = Mounts(folder).mount(
                Namespace(path), id_, Egress.WORKER if has_egress else Egress.RUNTIME
            )
            lease = Lease(key, id_, endpoint.network_id, endpoint, Identity(endpoint.names), State.CONNECTED)
            attacher.adopt(replace(lease, path=path, mount=mount, interface=interface))
            return True
    return False


def _check_process(pid: int) -> None:
    try:
        is_on_host = os.path.samefile(_namespace_of(pid), "/proc/thread-self/ns/net")
    except OSError as error:
        raise NotFound(
            f"cannot open the network namespace of process {pid}: {error.strerror}",
            hint="Give the PID as seen from this host: `docker inspect --format '{{.State.Pid}}' NAME`.",
        ) from None
    if is_on_host:
        raise FailedPrecondition(
            f"process {pid} is in the host's own network namespace",
            hint="Connect a process that has its own network namespace, such as a "
            "container's: `docker run --network none`, or `unshare --net`.",
        )


def _namespace_of(pid: int) -> str:
    return f"/proc/{pid}/ns/net"
