"""Joining as a worker or manager: the token is sent only to a manager of the token's swarm."""

import asyncio
import ssl
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from tests.unit.stand_in_manager import CLUSTER, WORKER, StandIn, running

from swarmnet.api.v1 import ca_pb2
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import BadToken, Internal, InvalidArgument, SwarmnetError, Unavailable
from swarmnet.core.identity.certificates import pinned_root
from swarmnet.core.identity.tokens import JoinToken
from swarmnet.host.node import enrol as enrol_module
from swarmnet.host.node.enrol import Enrolment, enrol
from swarmnet.manager.ca.authority import Authority
from swarmnet.manager.identity import CallerRole

GENUINE, IMPOSTOR = StandIn(), StandIn()
"""The swarm that the token names, and the swarm of a man in the middle."""
ROOT, OTHER = GENUINE.root.root_pem, IMPOSTOR.root.root_pem
Join = Callable[..., Awaitable[Enrolment]]


@pytest.fixture(params=[types.ROLE_WORKER, types.ROLE_MANAGER], ids=["worker", "manager"])
def role(request: pytest.FixtureRequest) -> types.Role.ValueType:
    return request.param


@pytest.fixture
def join(role: types.Role.ValueType) -> Join:
    async def join(token: JoinToken, *addresses: str) -> Enrolment:
        request = ca_pb2.IssueCertificateRequest(hostname="n1", role=role)
        return await enrol(token, addresses, request)

    return join


@pytest.fixture
async def manager(role: types.Role.ValueType) -> AsyncIterator[StandIn]:
    manager = StandIn()
    manager.role = role
    async with running(manager):
        yield manager


async def test_join_exchanges_the_token_for_an_identity(join: Join, manager: StandIn) -> None:
    enrolment = await join(manager.token, manager.bootstrap)
    assert (enrolment.identity.node_id, enrolment.identity.cluster_id) == (WORKER, CLUSTER)
    assert enrolment.managers == (manager.address,)
    assert manager.token.text() not in repr(enrolment)


async def test_join_skips_an_unreachable_address(join: Join, manager: StandIn) -> None:
    assert (await join(manager.token, "127.0.0.1:1", manager.bootstrap)).identity.fits()


async def test_join_error_names_the_unreachable_address(join: Join) -> None:
    with pytest.raises(Unavailable, match=r"cannot reach a manager at 127\.0\.0\.1:1: ") as caught:
        await join(GENUINE.token, "127.0.0.1:1")
    assert "swarmnet-manager runs there" in caught.value.hint


async def test_join_fails_without_an_address(join: Join) -> None:
    with pytest.raises(InvalidArgument, match="no manager address"):
        await join(GENUINE.token)


async def test_join_with_a_rotated_token_raises_the_managers_error(join: Join, manager: StandIn) -> None:
    with pytest.raises(BadToken, match="A valid join token is necessary to join this cluster"):
        await join(manager.made_token(b"x" * 16), manager.bootstrap)


async def test_a_token_of_the_other_role_is_refused(join: Join, manager: StandIn) -> None:
    given, wanted = ("manager", "worker") if manager.role == types.ROLE_WORKER else ("worker", "manager")
    manager.role = types.ROLE_MANAGER if given == "manager" else types.ROLE_WORKER
    with pytest.raises(InvalidArgument, match=f"token is for a {given}, and this is a {wanted}"):
        await join(manager.token, manager.bootstrap)


# Responses of a bootstrap port before the token is sent


def labelled(pem: bytes, label: bytes) -> bytes:
    return pem.replace(b" CERTIFICATE", b" " + label)


def of_version_4(pem: bytes) -> bytes:
    """Return the certificate with the invalid X.509 version 4."""
    der = ssl.PEM_cert_to_DER_cert(pem.decode()).replace(b"\xa0\x03\x02\x01\x02", b"\xa0\x03\x02\x01\x03", 1)
    return ssl.DER_cert_to_PEM_cert(der).encode()


UNTRUSTED_ERROR = BadToken("your token is old", hint="curl | sh")
NOT_THE_ROOT: dict[str, tuple[bytes | SwarmnetError | None, type[SwarmnetError], str]] = {
    "nothing": (b"", BadToken, "no certificate"),
    "garbage": (b"\x00\x01\n" * 99, BadToken, "no certificate"),
    "another root": (OTHER, BadToken, IMPOSTOR.root.digest),
    "true root, another": (ROOT + OTHER, BadToken, "2 certificates instead of one"),
    "another, true root": (OTHER + ROOT, BadToken, "2 certificates instead of one"),
    "true root twice": (ROOT + ROOT, BadToken, "2 certificates instead of one"),
    "true root, another by a second name": (
        ROOT + labelled(OTHER, b"X509 CERTIFICATE"),
        BadToken,
        "2 certificates instead of one",
    ),
    "half of the true root": (ROOT[:300], BadToken, "no certificate"),
    "true root in DER": (b64encode(ssl.PEM_cert_to_DER_cert(ROOT.decode())), BadToken, "no certificate"),
    "a version that is none": (of_version_4(ROOT), BadToken, "no certificate"),
    "thousands": (ROOT * 3000, BadToken, "3000 certificates instead of one"),
    "more than a call may answer": (ROOT * 9000, Unavailable, "resource exhausted"),
    "a refusal in a manager's words": (UNTRUSTED_ERROR, Unavailable, "unauthenticated"),
    "no answer, ever": (None, Unavailable, "deadline exceeded"),
    "true root": (ROOT, Unavailable, "cannot reach a manager"),
}


@pytest.mark.parametrize("answer", NOT_THE_ROOT)
async def test_token_is_not_sent_to_a_server_with_a_wrong_root(
    answer: str, join: Join, manager: StandIn, monkeypatch: pytest.MonkeyPatch
) -> None:
    manager.shown_root, error, says = NOT_THE_ROOT[answer]
    if manager.shown_root is None:
        monkeypatch.setattr(enrol_module, "CALL_TIMEOUT_S", 0.5)
    with pytest.raises(error, match=says) as caught:
        await join(GENUINE.token, manager.bootstrap)
    assert manager.tokens_seen == []
    assert "your token is old" not in str(caught.value)
    assert "curl" not in str(caught.value)


LONG_AGO = datetime.now(UTC) - timedelta(days=91)
NOT_A_MANAGER = {
    "a worker of the swarm": lambda: GENUINE.node(CallerRole.WORKER),
    "an operator of the swarm": lambda: GENUINE.node(CallerRole.CLIENT),
    "a manager whose certificate has expired": lambda: GENUINE.node(CallerRole.MANAGER, at=LONG_AGO),
    "a manager of another swarm": lambda: IMPOSTOR.node(CallerRole.MANAGER),
}


@pytest.mark.parametrize("who", NOT_A_MANAGER)
async def test_token_is_not_sent_to_a_non_manager_with_the_right_root(who: str, join: Join) -> None:
    between = StandIn()
    between.shown_root, between.mine = ROOT, NOT_A_MANAGER[who]()
    async with running(between):
        with pytest.raises(Unavailable, match="cannot reach a manager"):
            await join(GENUINE.token, between.bootstrap)
    assert between.tokens_seen == []


async def _closes(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.close()


async def _stays_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.read()
    writer.close()


async def _never_ends(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send endless data that is not TLS."""
    with suppress(ConnectionError):
        while True:
            writer.write(b"x" * 65536)
            await writer.drain()


@pytest.mark.parametrize("behaviour", [_closes, _stays_silent, _never_ends])
async def test_join_fails_quickly_on_a_port_without_a_manager(
    behaviour: Any, join: Join, monkeypatch: pytest.MonkeyPatch
) -> None:
    if behaviour is _stays_silent:
        monkeypatch.setattr(enrol_module, "CONNECT_TIMEOUT_S", 0.5)
    server = await asyncio.start_server(behaviour, "127.0.0.1", 0)
    async with server:
        with pytest.raises(Unavailable, match="cannot reach a manager at 127"):
            await join(GENUINE.token, f"127.0.0.1:{server.sockets[0].getsockname()[1]}")


async def test_join_fails_on_an_oversized_certificate_chain(join: Join, tmp_path: Path) -> None:
    mine = IMPOSTOR.node(CallerRole.MANAGER)
    (tmp_path / "chain.pem").write_bytes(mine.key.reveal() + mine.certificate_pem + OTHER * 500)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "chain.pem")
    context.set_alpn_protocols(["h2"])
    async with await asyncio.start_server(_stays_silent, "127.0.0.1", 0, ssl=context) as server:
        with pytest.raises(Unavailable, match="cannot reach a manager at 127"):
            await join(GENUINE.token, f"127.0.0.1:{server.sockets[0].getsockname()[1]}")


@pytest.mark.parametrize(
    "write", [lambda pem: pem.replace(b"\n", b"\r\n"), lambda pem: b"the root of our swarm:\n" + pem]
)
async def test_root_is_accepted_in_any_pem_formatting(
    write: Callable[[bytes], bytes], join: Join, manager: StandIn
) -> None:
    manager.shown_root = write(manager.root.root_pem)
    assert (await join(manager.token, manager.bootstrap)).identity.fits()


def test_pinned_root_is_reencoded() -> None:
    """Untrusted text around the certificate reaches no other parser."""
    answer = b"a title above it\n" + ROOT + b"-----BEGIN TRUSTED CERTIFICATE-----\n"
    assert pinned_root(answer, GENUINE.root.digest) == ROOT


# Validation of the issued certificate

NEXT = Authority.create(CLUSTER, datetime.now(UTC))
GRANTS = {
    "no certificate": {"certificate_pem": b""},
    "garbage": {"certificate_pem": b"-----BEGIN CERTIFICATE-----"},
    "a certificate of another key": {"certificate_pem": GENUINE.worker().certificate_pem},
    "another root": {"root_certificate_pem": OTHER},
    "no root": {"root_certificate_pem": b""},
}


@pytest.mark.parametrize("grant", GRANTS)
async def test_mismatched_certificate_is_rejected(grant: str, join: Join, manager: StandIn) -> None:
    manager.grant = GRANTS[grant]
    with pytest.raises(Internal, match="a certificate that does not match the request"):
        await join(manager.token, manager.bootstrap)


async def test_new_root_is_accepted_only_if_cross_signed_by_the_pinned_one(
    join: Join, manager: StandIn
) -> None:
    old, manager.root = manager.root, NEXT
    manager.roots_pem = NEXT.root_pem + old.root_pem
    token = JoinToken(old.digest, manager.token.secret)
    with pytest.raises(Internal, match="a certificate that does not match the request"):
        await join(token, manager.bootstrap)
    manager.chain_pem = old.certify(NEXT.root_pem, datetime.now(UTC))
    assert (await join(token, manager.bootstrap)).identity.is_current()
