"""Keys, tokens and passphrases are read however they were copied and saved."""

from base64 import b64encode
from collections.abc import Callable
from io import BytesIO
from pathlib import Path

import pytest

from swarmnet.cli.commands.swarm.backup import _first_line
from swarmnet.cli.commands.swarm.key_files import find_key, read_key
from swarmnet.cli.connection.endpoint import read_pem
from swarmnet.core.network.kvstore.sealing import parse_keys

KEY = "SWMKEY-1-ab+/cd"
SAVED: dict[str, Callable[[str], bytes]] = {
    "indented": lambda text: f"\n{text}".replace("\n", "\n    ").encode(),
    "from a web page": lambda text: f"\u00a0{text}".encode(),
    "by Notepad": lambda text: text.replace("\n", " \r\n").encode("utf-8-sig"),
    "by PowerShell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
}


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_keys_are_read_as_saved(save: Callable[[str], bytes], tmp_path: Path) -> None:
    assert read_key(BytesIO(save(f'The key:\n\n"{KEY}"\nKeep it.\n')), "SWMKEY") == KEY
    assert parse_keys(save(f"{b64encode(bytes(32)).decode()}\n"))[0].reveal() == bytes(32)
    pem = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    (tmp_path / "ca.pem").write_bytes(save(pem))
    assert read_pem(str(tmp_path / "ca.pem")) == pem.encode()


def test_one_of_two_keys_is_not_picked() -> None:
    assert find_key(f"{KEY}\n{KEY}x".encode(), "SWMKEY") == f"{KEY}\n{KEY}x"


def test_passphrase_keeps_its_spaces_and_bytes() -> None:
    assert _first_line(b" a\xff \r\nb") == b" a\xff "
    assert _first_line(" a \r\nb".encode("utf-16")) == b" a "
    assert _first_line("\ufeff a \x1a".encode("utf-8-sig")) == b" a "
