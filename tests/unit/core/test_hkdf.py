from unittest.mock import Mock

import pytest

from swarmnet.core import hkdf


@pytest.mark.parametrize(("length", "derived"), [(32, 64), (36, 96), (64, 96)])
def test_last_derived_block_is_no_part_of_the_key(length, derived, monkeypatch):
    """The library leaves that block on the stack."""
    monkeypatch.setattr(hkdf, "HKDF", library := Mock(wraps=hkdf.HKDF))
    assert len(hkdf.hkdf(b"secret", b"purpose", length)) == length
    assert library.call_args.args[1] == derived
