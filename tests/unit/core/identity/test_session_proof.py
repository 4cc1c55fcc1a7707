"""A proof is valid for one key, one purpose and one request."""

import pytest

from swarmnet.api.v1.ca_pb2 import RenewCertificateRequest
from swarmnet.api.v1.dispatcher_pb2 import Hello
from swarmnet.core.identity.session_proof import is_renewal_signed_by, is_signed_by
from swarmnet.core.network.keys.pair_key import PairKey
from swarmnet.core.secret import SecretBytes

OWN, OTHER = (PairKey(SecretBytes(each * 32)) for each in (b"a", b"b"))


@pytest.mark.parametrize("purpose", ["session", "renewal"])
def test_proof_fits_only_its_key_purpose_and_request(purpose):
    proof = OWN.sign(f"swarmnet/1 {purpose}request".encode())

    def accepted_as(text, key):
        session = is_signed_by(Hello(key_offer=text.encode(), proof=proof), key)
        renewal = is_renewal_signed_by(RenewCertificateRequest(csr_pem=text, proof=proof), key)
        return ["session"] * session + ["renewal"] * renewal

    assert accepted_as("request", OWN.signing_key) == [purpose]
    assert not accepted_as("another", OWN.signing_key)
    assert not accepted_as("request", OTHER.signing_key)
    assert not accepted_as("request", b"")


def test_hello_without_a_key_offer_proves_nothing():
    assert not is_signed_by(Hello(proof=OWN.sign(b"swarmnet/1 session")), OWN.signing_key)
