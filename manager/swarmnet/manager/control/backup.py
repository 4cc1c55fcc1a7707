"""The Backup RPC. The manager encrypts the replicated state, so that no secret leaves it in plaintext."""

import asyncio
import os
from collections.abc import AsyncGenerator, Callable, Iterator
from importlib.metadata import version

import structlog

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1.backup_pb2 import BackupHeader
from swarmnet.core import backup
from swarmnet.core.errors import Internal, InvalidArgument, ResourceExhausted
from swarmnet.core.secret import SecretBytes
from swarmnet.manager.control.context import HandlerGroup

log = structlog.get_logger()


class BackupHandlers(HandlerGroup):
    async def Backup(
        self, request: control.BackupRequest, context: object
    ) -> AsyncGenerator[control.BackupPiece]:
        """Stream an encrypted snapshot of the state. Encoding and encryption run in a thread."""
        if len(request.key) != backup.KEY_BYTES or len(request.salt) != backup.SALT_BYTES:
            raise InvalidArgument(
                f"a backup needs a key of {backup.KEY_BYTES} bytes and a salt of {backup.SALT_BYTES} bytes",
                hint="Use `swarmnet swarm backup`, which generates both.",
            )
        await self._record_action("backup", self._cluster_subject())
        header, encode = self._header(request.salt), self._store.freeze()
        pieces = await asyncio.to_thread(_encrypt_backup, header, encode, SecretBytes(request.key))
        piece = await asyncio.to_thread(next, pieces, None)
        while piece is not None:
            following = await asyncio.to_thread(next, pieces, None)
            yield control.BackupPiece(data=piece, last=following is None)
            piece = following
        log.info("backup created", index=header.index)

    def _header(self, salt: bytes) -> BackupHeader:
        cluster = self._store.state.cluster()
        if cluster is None:
            raise Internal("the replicated state has no cluster object")
        return BackupHeader(
            cluster_id=cluster.meta.id,
            salt=salt,
            random=os.urandom(backup.RANDOM_BYTES),
            index=self._store.state.index,
            created_at=self._store.now(),
            software=version("swarmnet"),
            cluster_version=cluster.cluster_version,
        )


def _encrypt_backup(header: BackupHeader, encode: Callable[[], bytes], key: SecretBytes) -> Iterator[bytes]:
    state = encode()
    if len(state) > backup.MAX_STATE_BYTES:
        raise ResourceExhausted(
            f"cannot back up: the state of {len(state)} bytes is above the limit of {backup.MAX_STATE_BYTES}",
            hint="Remove services, networks or nodes that are no longer needed.",
        )
    return backup.seal(header, state, key)
