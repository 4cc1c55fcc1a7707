"""Fuzz backups: the encrypted envelope, and the header and state behind a valid key."""

import os
import shutil
from pathlib import Path
from random import Random

import pytest
from tests.fuzz.changes import change_message, damaged
from tests.fuzz.outcomes import SECRET, Outcomes
from tests.fuzz.rounds import rounds
from tests.unit.backups import restore, snapshot_with
from tests.unit.cheap_passphrases import make_cheap

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.backup_pb2 import BackupHeader
from swarmnet.core import backup
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.secret import SecretBytes

PASSPHRASE = SecretBytes(SECRET.encode() * 2)
SALT = bytes(32)


def header(rng: Random) -> BackupHeader:
    return BackupHeader(cluster_id="cluster", salt=SALT, random=rng.randbytes(32), created_at={"seconds": 1})


def test_only_an_unchanged_file_decrypts(monkeypatch: pytest.MonkeyPatch) -> None:
    make_cheap(monkeypatch)
    monkeypatch.setattr(backup, "FRAME_BYTES", 32)
    key = backup.derive_key(PASSPHRASE, SALT)
    headers, frames = Outcomes(InvalidArgument, FailedPrecondition), Outcomes(InvalidArgument)
    for rng in rounds():
        state = SECRET.encode() * rng.randrange(16)
        pieces, others = (list(backup.seal(header(rng), state, key)) for _ in range(2))
        original, at = b"".join(pieces), rng.randrange(len(pieces))
        piece = pieces[at]
        if rng.random() < 0.3:  # lose, repeat or misplace a piece, or take it from another backup
            pieces[at] = rng.choice((b"", piece * 2, rng.choice(pieces), others[at]))
        elif rng.random() < 0.1:
            pieces[at:] = [piece[: rng.randrange(len(piece))]]
        else:
            pieces[at] = damaged(piece, rng)
        with headers.attempt(raw := b"".join(pieces)):
            found = backup.matching_key(backup.read_header(raw), [PASSPHRASE])
            with frames.attempt(raw):
                assert backup.unseal(raw, found).state == state
        assert (raw == original) == (headers.error is None and frames.error is None)
    headers.check_shares()
    frames.check_shares(0.1)


def changed_state(rng: Random) -> bytes:
    raw = snapshot_with(SECRET.encode())
    if rng.random() < 0.1:
        return damaged(raw, rng)
    snapshot = store.Snapshot.FromString(raw)
    for _ in range(rng.randint(1, 4)):
        change = rng.choice(snapshot.objects or [store.Change()])
        if rng.random() < 0.1:
            snapshot.objects.append(change)
            change = snapshot.objects[-1]
        table = change.WhichOneof("object")
        change_message(getattr(change, table) if table and rng.random() < 0.8 else snapshot, rng)
    return snapshot.SerializeToString()


async def test_decrypted_content_is_restored_or_nothing_is_written(scratch: Path) -> None:
    key, outcomes = SecretBytes(bytes(32)), Outcomes(InvalidArgument, FailedPrecondition)
    for rng in rounds(200):
        (state_dir := scratch / "state").mkdir()
        head, content = header(rng), changed_state(rng)
        if rng.random() < 0.1:
            change_message(rng.choice((head, head.created_at)), rng)
        with outcomes.attempt((head, content)):
            opened = backup.unseal(b"".join(backup.seal(head, content, key)), key)
            state = await restore(opened, state_dir, keep_workers=rng.random() < 0.5)
            assert [each.role for each in state.all(types.Node)].count(types.ROLE_MANAGER) == 1
        assert outcomes.error is None or not list(state_dir.iterdir())
        shutil.rmtree(state_dir)
        assert not os.listdir(scratch)
    outcomes.check_shares()
