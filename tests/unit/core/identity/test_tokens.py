import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmnet.core.errors import MalformedToken
from swarmnet.core.identity.tokens import JoinToken, parse_token, root_digest
from swarmnet.core.secret import SecretBytes

TOKEN = JoinToken(root_digest(b"a root certificate"), SecretBytes(bytes(range(16))))


@given(st.binary(max_size=200), st.binary(min_size=16, max_size=16))
def test_token_round_trips(root: bytes, secret: bytes) -> None:
    token = JoinToken(root_digest(root), SecretBytes(secret))
    again = parse_token(f"  {token.text()}\n")
    assert again.digest == token.digest == root_digest(root)
    assert again.secret == token.secret


def test_token_has_dockers_format() -> None:
    word, number, digest, secret = TOKEN.text().split("-")
    assert (word, number, len(digest), len(secret)) == ("SWMTKN", "1", 50, 25)


def test_repr_hides_the_secret() -> None:
    assert TOKEN.text().rsplit("-", 1)[1] not in repr(TOKEN)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "SWMTKN",
        "SWMTKN-1-",
        TOKEN.text()[:-1],
        TOKEN.text() + "0",
        TOKEN.text().replace("SWMTKN-1", "SWMTKN-2"),
        TOKEN.text().upper(),
        "SWMTKN-1-" + "0" * 49 + "-" + "0" * 25,
        "SWMTKN-1-" + "z" * 50 + "-" + "0" * 25,
        "SWMTKN-1-" + "0" * 50 + "-" + "z" * 25,
    ],
)
def test_malformed_token_is_refused_without_being_quoted(text: str) -> None:
    with pytest.raises(MalformedToken) as caught:
        parse_token(text)
    assert caught.value.message == "invalid join token"
    assert "join-token" in caught.value.hint
    assert len(text) < 10 or text not in str(caught.value)


@given(st.text(max_size=120))
def test_arbitrary_text_raises_only_malformed_token(text: str) -> None:
    with pytest.raises(MalformedToken):
        parse_token(text)
