"""A backup file decrypts only whole and with its key; otherwise the error says what is wrong."""

from base64 import b64decode
from functools import cache
from itertools import pairwise

import pytest
from tests.unit.cheap_passphrases import make_cheap

from swarmnet.api.v1.backup_pb2 import BackupHeader
from swarmnet.core import backup
from swarmnet.core.errors import FailedPrecondition, InvalidArgument, SwarmnetError
from swarmnet.core.secret import SecretBytes

KEY = SecretBytes(b"k" * 32)
SALT = bytes(range(32))
STATE = b"the root's private key " * 100_000  # three frames
RANDOM = bytes(range(32, 64))
EARLIER = b64decode(
    "c3dhcm1uZXQgYmFja3VwCgAAAAEAAABgChljY2NjY2NjY2NjY2NjY2NjY2NjY2NjY2NjEiBjR5rWmgkLJYJ37I+6b5lBmi/7JImB"
    "UQZXyUTM0RSOlxgqIgYIgKSn2gYqBTAuMS4wMhAdC3bP+uct9I4S5K85eWL5AAAAIfRcW9IWdRFgU9L4FZ9wIS9Q0DgtLBLluD57"
    "+NtYwIz2MA=="
)
"""A backup written by 0.1.0 (ded85ff), whose header has no random bytes."""


def header(random: bytes = RANDOM) -> BackupHeader:
    return BackupHeader(cluster_id="c" * 25, salt=SALT, index=42, software="1.2.3", random=random)


@cache
def sealed(state: bytes = STATE) -> bytes:
    return b"".join(backup.seal(header(), state, KEY))


def starts() -> list[int]:
    """Return the offset of each frame, and of the end of the file."""
    offsets = [len(next(iter(backup.seal(header(), b"", KEY))))]
    while offsets[-1] < len(sealed()):
        offsets.append(offsets[-1] + 4 + int.from_bytes(sealed()[offsets[-1] : offsets[-1] + 4], "big"))
    return offsets


@pytest.mark.parametrize("size", [0, 1, backup.FRAME_BYTES, backup.FRAME_BYTES + 1, len(STATE)])
def test_backup_round_trips(size: int) -> None:
    opened = backup.unseal(sealed(STATE[:size]), KEY)
    assert (opened.state, opened.header.index, opened.header.cluster_id) == (STATE[:size], 42, "c" * 25)
    assert backup.read_header(sealed(STATE[:size])) == opened.header


def test_file_contains_no_plaintext_state() -> None:
    assert b"private key" not in sealed()


def test_wrong_key_is_refused() -> None:
    with pytest.raises(FailedPrecondition, match="not the passphrase or recovery key"):
        backup.unseal(sealed(), SecretBytes(b"K" * 32))


def test_truncated_file_is_refused() -> None:
    ends = starts()
    cuts = {at + step for at in (*ends, 16, 24, len(sealed())) for step in (-1, 0, 1)}
    for cut in sorted(each for each in cuts if 0 <= each < len(sealed())):
        with pytest.raises(InvalidArgument) as caught:
            backup.unseal(sealed()[:cut], KEY)
        assert caught.value.hint
    with pytest.raises(InvalidArgument, match="truncated"):
        backup.unseal(sealed()[: ends[-2]], KEY)


def test_a_changed_byte_anywhere_is_refused() -> None:
    ends = starts()
    places = {
        *range(0, ends[0], 3),
        *(at + step for at in ends[:-1] for step in (0, 3, 4, 500)),
        len(sealed()) - 1,
    }
    for place in sorted(places):
        changed = bytearray(sealed())
        changed[place] ^= 1
        with pytest.raises(SwarmnetError):
            backup.unseal(bytes(changed), KEY)


def test_frames_moved_repeated_or_left_over_are_refused() -> None:
    ends = starts()
    frames = [sealed()[start:end] for start, end in pairwise(ends)]
    start = sealed()[: ends[0]]
    for order in ([1, 0, 2], [0, 0, 1, 2], [0, 2], [0, 1, 2, 2], [0, 1, 1, 2]):
        with pytest.raises(InvalidArgument):
            backup.unseal(start + b"".join(frames[each] for each in order), KEY)
    with pytest.raises(InvalidArgument):
        backup.unseal(sealed() + b"more", KEY)


def test_unknown_format_is_named_in_the_error() -> None:
    other = sealed()[:19] + b"\x09" + sealed()[20:]
    with pytest.raises(InvalidArgument, match=r"has format 9, .* reads up to format 8"):
        backup.unseal(other, KEY)
    with pytest.raises(InvalidArgument, match="not a swarm backup"):
        backup.read_header(b"#!/bin/sh\necho this is something else entirely\n")


@pytest.mark.parametrize(("cluster_version", "number"), [(0, 1), (2, 1), (3, 2)])
def test_the_format_follows_the_cluster_version(cluster_version: int, number: int) -> None:
    """A backup keeps the format of the state that it holds."""
    versioned = header()
    versioned.cluster_version = cluster_version
    raw = b"".join(backup.seal(versioned, b"state", KEY))
    assert (raw[19], backup.unseal(raw, KEY).state) == (number, b"state")


def test_key_depends_on_passphrase_and_salt(monkeypatch: pytest.MonkeyPatch) -> None:
    make_cheap(monkeypatch)
    passphrase = SecretBytes(b"correct horse battery")
    key = backup.derive_key(passphrase, SALT)
    assert len(key) == 32
    assert key == backup.derive_key(passphrase, SALT)
    assert key != backup.derive_key(passphrase, SALT[::-1])
    assert key != backup.derive_key(SecretBytes(b"correct horse batterx"), SALT)


def test_a_short_passphrase_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="11 characters could be guessed"):
        backup.derive_key(SecretBytes(b"0123456789a"), SALT)


def test_recovery_key_encodes_all_its_random_bytes() -> None:
    one, other = (backup.make_recovery_key(raw).reveal() for raw in (bytes(31) + b"\x01", b"\xff" * 32))
    assert one == b"SWMREC-1-" + b"0" * 49 + b"1"
    assert (len(other), other != one) == (59, True)


def test_backup_of_release_0_1_opens() -> None:
    key = backup.derive_key(SecretBytes(b"correct horse battery"), backup.read_header(EARLIER).salt)
    opened = backup.unseal(EARLIER, key)
    assert (opened.state, opened.header.software) == (b"what ded85ff kept", "0.1.0")
    assert b"".join(backup.seal(opened.header, opened.state, key)) == EARLIER


def test_each_file_gets_its_own_key() -> None:
    """With the same key, nonces and state, the frames of two files would differ only in their tags."""
    one, other = (b"".join(backup.seal(header(random), STATE, KEY)) for random in (RANDOM, RANDOM[::-1]))
    start = starts()[0] + 4
    assert one[start : start + 1000] != other[start : start + 1000]
    assert backup.unseal(one, KEY).state == backup.unseal(other, KEY).state == STATE


def test_format_zero_is_reported_as_damage() -> None:
    with pytest.raises(InvalidArgument, match="damaged at byte 16"):
        backup.read_header(EARLIER[:16] + bytes(4) + EARLIER[20:])
