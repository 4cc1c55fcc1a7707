import pytest

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.identity.unlock_key import parse_unlock_key, unlock_key_text
from swarmnet.core.secret import SecretBytes

TEXT = unlock_key_text(SecretBytes(bytes(range(32))))


@pytest.mark.parametrize("text", [TEXT[:-1], TEXT + "A", TEXT + "!!!!", TEXT.removeprefix("SWMKEY-1-")])
def test_malformed_unlock_key_is_refused_without_being_quoted(text):
    with pytest.raises(InvalidArgument) as caught:
        parse_unlock_key(text)
    assert TEXT[10:20] not in str(caught.value)
