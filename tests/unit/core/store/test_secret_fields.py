"""Each shape of a secret field is hidden from readers, and found for erasure."""

import pytest
from google.protobuf.struct_pb2 import Struct

from swarmnet.api.v1 import store_pb2 as store
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.store.secrecy import SECRET_KINDS, redact, secrets_in


def test_variable_shows_only_the_text_before_its_first_equals_sign():
    spec = types.ServiceSpec(command=[], env=["TOKEN=c2VjcmV0==", "password"])
    assert redact(spec).env == ["TOKEN=[redacted]", "[redacted]"]


@pytest.mark.parametrize(
    "message", [store.ScopeSecrets(secrets={1: b"key"}), store.KeyEncryptionKeys(keys=[b"key"])]
)
def test_collections_of_keys_are_emptied(message):
    assert redact(message) == type(message)()


def test_recursive_message_without_secrets_is_unchanged():
    message = Struct(fields={"name": {"string_value": "web"}})
    assert redact(message) == message


@pytest.mark.parametrize("kind", SECRET_KINDS)
def test_every_stored_secret_is_bytes_and_is_found(kind):
    for field in (each for each in kind.DESCRIPTOR.fields if each.GetOptions().debug_redact):
        value = {1: b"secret"} if field.is_repeated else b"secret"
        assert secrets_in(kind(meta={"id": "public"}, **{field.name: value})) == {b"secret"}
