"""This worker's private pair keys for each epoch of its encrypted networks.

core/network/keys/epoch_pair_keys.py describes the protocol. The keys are kept in the run directory, so that a
restarted worker derives the SAs that the kernel already has. There is one file for each network:

    public boot key (32 bytes), then for each key: epoch (u64, big-endian; 0 = the spare) . private key

A file with another boot key is ignored: after a reboot, the sequence numbers used with its keys are unknown.
"""

import os
import struct
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

import structlog

from swarmnet.api.v1 import dispatcher_pb2 as dispatcher
from swarmnet.core.network.changes.encrypting import needs_esp
from swarmnet.core.network.keys.epochs import Epochs
from swarmnet.core.network.keys.pair_key import PAIR_KEY_BYTES, PairKey
from swarmnet.core.secret import SecretBytes
from swarmnet.host.system.files import remove_file, replace_file
from swarmnet.worker.network.interface import NetworkAssignment

log = structlog.get_logger()

_SPARE: Final = 0
_ENTRY: Final = struct.Struct(f"!Q{PAIR_KEY_BYTES}s")


class _Key(NamedTuple):
    private: SecretBytes
    pair: PairKey


def _key(private: bytes) -> _Key:
    return _Key(SecretBytes(private), PairKey(SecretBytes(private)))


class EpochPairKeys:
    """Creates, saves and erases this worker's X25519 keys, one for each key epoch of each network.

    Without `boot_key` none are created.
    """

    def __init__(self, folder: Path, boot_key: PairKey | None) -> None:
        self._folder = folder
        self._boot = boot_key.public if boot_key is not None else b""
        self._keys: dict[str, dict[int, _Key]] = {}
        self._has_cleaned = False
        self.unpublished: dict[str, dict[int, bytes]] = {}
        """Public keys that the managers have yet to publish, by network and epoch. New sandboxes wait for
        them.
        """

    def assign(
        self, assignment: NetworkAssignment, keys: Mapping[str, Epochs], in_use: Collection[str]
    ) -> dict[str, Epochs]:
        """Return `keys` with this worker's X25519 key added to each epoch. Erase those of all other epochs.

        `in_use` holds the ids of the networks that already send ESP on this node.
        """
        encrypted = {id_ for id_, each in assignment.networks.items() if needs_esp(each.network)}
        networks = encrypted & keys.keys() if self._boot else set()
        self._keep_only(networks)
        self.unpublished = {}
        paired = {id_: self._pair(keys[id_], assignment.node_index, in_use=id_ in in_use) for id_ in networks}
        return {**keys, **paired}

    def add_to(self, report: dispatcher.KeyReport) -> None:
        """Add to a key report this worker's public keys for the next epoch, and those not yet published.

        An epoch is not acknowledged until the managers have published this worker's key for it.
        """
        for scope in report.scopes:
            if scope.scope in self._keys:
                scope.spare_pair_key = self._keys[scope.scope][_SPARE].pair.public
            if unpublished := self.unpublished.get(scope.scope):
                scope.unpublished_pair_keys.update(unpublished)
                scope.installed[:] = [each for each in scope.installed if each not in unpublished]
                scope.sending = 0 if scope.sending in unpublished else scope.sending

    def public(self) -> dict[tuple[str, int], bytes] | None:
        """Return the public keys by network id and epoch, or None before the first `assign`.

        The spare stands for the epoch after the newest, so peers know it before that epoch begins.
        """
        if not self._has_cleaned:
            return None
        return {
            (scope, max(keys) + 1 if epoch == _SPARE else epoch): key.pair.public
            for scope, keys in self._keys.items()
            for epoch, key in keys.items()
        }

    def _pair(self, epochs: Epochs, node_index: int, *, in_use: bool) -> Epochs:
        scope = epochs.scope
        before = self._keys.get(scope) or self._load(scope)
        by_public = {each.pair.public: each for each in before.values()}
        after: dict[int, _Key] = {}
        for epoch in epochs.live:
            published = epoch.pair_keys.get(node_index, b"")
            key = by_public.get(published) or before.get(epoch.number)
            if key is None and not published and in_use:
                continue  # sandboxes from before the upgrade use the boot key: a change would lose packets
            after[epoch.number] = key = key or _key(os.urandom(PAIR_KEY_BYTES))
            if key.pair.public != published:
                self.unpublished.setdefault(scope, {})[epoch.number] = key.pair.public
        spare = before.get(_SPARE)
        after[_SPARE] = (
            _key(os.urandom(PAIR_KEY_BYTES)) if spare in (None, *after.values()) else before[_SPARE]
        )
        self._keys[scope] = after
        if after != before:
            self._save(scope, after)
        live = (
            replace(e, own_pair_key=after[e.number].pair) if e.number in after else e for e in epochs.live
        )
        return Epochs(scope, tuple(live))

    def _keep_only(self, networks: Collection[str]) -> None:
        gone = self._keys.keys() - set(networks)
        for scope in gone:
            del self._keys[scope]
        if gone or not self._has_cleaned:
            erase(self._folder, keep={_file_name(each) for each in networks})
            self._has_cleaned = True

    def _load(self, scope: str) -> dict[int, _Key]:
        with suppress(FileNotFoundError, struct.error):  # lost keys are replaced
            content = (self._folder / _file_name(scope)).read_bytes()
            if content.startswith(self._boot):
                return {n: _key(private) for n, private in _ENTRY.iter_unpack(content[PAIR_KEY_BYTES:])}
        return {}

    def _save(self, scope: str, keys: Mapping[int, _Key]) -> None:
        path = self._folder / _file_name(scope)
        entries = (_ENTRY.pack(epoch, key.private.reveal()) for epoch, key in keys.items())
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_file(path, self._boot + b"".join(entries), durable=False)
        except OSError as error:
            log.warning("failed to save pair keys; a restart will replace them", error=str(error))
            with suppress(OSError):
                remove_file(path)  # it may hold a retired key


def _file_name(scope: str) -> str:
    return f"{quote(scope, safe='')}.keys"


def erase(folder: Path, keep: Collection[str] = ()) -> None:
    """Delete the files of per-epoch private keys in `folder`, except those named in `keep`."""
    for path in folder.glob("*"):
        if path.name not in keep:
            path.unlink(missing_ok=True)
