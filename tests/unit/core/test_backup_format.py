"""The limits and constants of the backup format, and where damage is reported."""

import struct
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarmnet.api.v1.backup_pb2 import BackupHeader
from swarmnet.core import backup
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.hkdf import hkdf
from swarmnet.core.secret import SecretBytes

KEY = SecretBytes(b"k" * 32)
MIB = 1 << 20


def chunks(state=b"", **header):
    return list(backup.seal(BackupHeader(random=b"random", cluster_version=CURRENT, **header), state, KEY))


def test_frames_decrypt_as_the_format_specifies():
    start, first, last = chunks(bytes(MIB) + b"end")
    file_key = hkdf(KEY.reveal(), b"swarmnet/1 backup filerandom", 32)
    cipher = AESGCM(hkdf(file_key, b"swarmnet/1 backup seal", 32))
    assert backup.read_header(start).key_check == hkdf(file_key, b"swarmnet/1 backup check", 16)
    assert len(cipher.decrypt(bytes(12), first[4:], start)) == MIB
    assert cipher.decrypt(bytes(10) + b"\1\1", last[4:], start) == b"end"
    assert (backup.SALT_BYTES, backup.RANDOM_BYTES, backup.MAX_STATE_BYTES) == (32, 32, 512 * MIB)


def test_each_long_enough_passphrase_costs_one_scrypt(monkeypatch):
    scrypt = Mock(return_value=Mock(derive=lambda passphrase: passphrase[:1] * 32))
    monkeypatch.setattr(backup, "Scrypt", scrypt)
    header = backup.read_header(chunks(salt=b"salt")[0])
    short, wrong, right = map(SecretBytes, (b"k" * 11, b"w" * 12, b"k" * 12))
    assert backup.matching_key(header, [short, wrong, wrong, right]) == KEY
    assert scrypt.call_count == 2
    scrypt.assert_called_with(salt=b"salt", length=32, n=2**17, r=8, p=1)
    with pytest.raises(FailedPrecondition):
        backup.matching_key(header, [short, wrong])


def test_error_says_where_the_frames_are_damaged_or_end():
    start, frame = chunks(b"state")
    for frames, problem, offset in (
        (frame[:3], "truncated", 0),
        (frame[:4], "truncated", 4),
        (frame[:-1], "truncated", len(frame) - 1),
        (frame[:4] + frame[:3:-1], "damaged", 0),
        (frame + b"more", "damaged", len(frame)),
        (struct.pack("!I", MIB + 16), "truncated", 4),
        (struct.pack("!I", MIB + 17), "damaged", 0),
    ):
        with pytest.raises(InvalidArgument, match=rf"{problem} at byte {len(start) + offset}\b"):
            backup.unseal(start + frames, KEY)


def test_header_must_be_whole_valid_and_at_most_4_kib():
    def file(header, missing=0):
        return b"swarmnet backup\n" + struct.pack("!II", 1, len(header) + missing) + header

    longest, longer = (BackupHeader(salt=bytes(size - 3)).SerializeToString() for size in (4096, 4097))
    assert backup.read_header(file(longest)).salt
    for damaged in (file(longer), file(b"", missing=1), file(b"\xff"), file(b"")[:16] + bytes(8)):
        with pytest.raises(InvalidArgument, match="damaged"):
            backup.read_header(damaged)


def test_file_without_random_bytes_uses_the_key_directly():
    start, _ = backup.seal(BackupHeader(), b"", KEY)
    assert backup.read_header(start).key_check == hkdf(KEY.reveal(), b"swarmnet/1 backup check", 16)
