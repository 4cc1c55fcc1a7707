"""Data keys are stored before they are used, and a destroyed key is gone from disk and memory."""

from unittest.mock import Mock

import pytest

from swarmnet.core.errors import FailedPrecondition, Internal
from swarmnet.core.secret import SecretBytes
from swarmnet.manager.raft.storage import seal
from swarmnet.manager.raft.storage.disk import REAL_DISK

KEK, OTHER_KEK = SecretBytes(b"k" * 32), SecretBytes(b"o" * 32)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "keys"


@pytest.fixture
def keys(path):
    return seal.create_data_keys(REAL_DISK, path, KEK)


def stored(path, kek=KEK):
    keys = seal.load_data_keys(REAL_DISK, path, kek)
    return [(each.number, each.made_at) for each in (*keys.old, keys.newest)]


def test_state_is_never_encrypted_with_a_key_that_is_newer(keys, path):
    assert stored(path) == [(1, 0)]
    keys.renew(10)
    keys.renew(20)
    assert stored(path) == [(1, 0), (2, 10), (3, 20)]
    assert [keys.as_of(index).number for index in (9, 10, 19, 20)] == [1, 2, 2, 3]


def test_destroyed_key_is_gone_from_disk_and_memory(keys, path):
    first = keys.get(1)
    keys.renew(10)
    keys.destroy_old()
    assert (stored(path), keys.get(1), first.secret.reveal()) == ([(2, 10)], None, bytes(32))
    assert keys.as_of(0) is keys.newest


def test_replaced_key_encryption_key_opens_no_later_file(keys, path):
    keys.set_writer(seal.key_writer(REAL_DISK, path, OTHER_KEK))
    assert stored(path, OTHER_KEK) == [(1, 0)]
    keys.renew(10)
    with pytest.raises(FailedPrecondition):
        stored(path)


def test_key_that_cannot_be_stored_is_not_used(keys):
    keys.set_writer(Mock(side_effect=[None, OSError]))
    with pytest.raises(OSError):
        keys.renew(10)
    assert keys.newest.number == 1


@pytest.mark.parametrize("length", [19, -1])
def test_truncated_file_is_reported_as_damage_and_not_as_a_wrong_key(keys, path, length):
    path.write_bytes(path.read_bytes()[:length])
    with pytest.raises(Internal):
        stored(path)


def test_header_with_a_zeroed_checksum_and_no_keys_is_reported_as_damage(keys, path):
    """Zero is the checksum of no bytes."""
    path.write_bytes(path.read_bytes()[:16] + bytes(4))
    with pytest.raises(Internal):
        stored(path)


def test_each_message_has_its_own_nonce_whether_whole_or_in_pieces():
    key = seal.DataKey(KEK)
    sealed = [key.seal(b"ab", b"context") for _ in range(2)]
    sealed += [b"".join(key.seal_in_pieces([b"a", b"b"], b"context")) for _ in range(2)]
    assert len({each[: seal.NONCE_BYTES] for each in sealed}) == 4
    assert {key.open(each, b"context") for each in sealed} == {b"ab"}
    assert {len(each) for each in sealed} == {seal.NONCE_BYTES + 2 + seal.TAG_BYTES}
