"""What each join token grants, at the bootstrap port of a real leader and of its follower."""

from dataclasses import replace

import pytest
from tests.unit.manager.wired_swarm import ROLES, call, manager_on, wired_swarm
from tests.unit.manager_listeners import ROOT

from swarmnet.api.v1 import ca_pb2
from swarmnet.core.compat.version import CURRENT
from swarmnet.core.errors import BadToken, InvalidArgument, ResourceExhausted
from swarmnet.core.identity.tokens import parse_token
from swarmnet.core.secret import SecretBytes
from swarmnet.host.node.channel import bootstrap_channel
from swarmnet.host.node.enrol import enrol
from swarmnet.host.node.identity import make_request
from swarmnet.manager.server import rate_limit

pytestmark = pytest.mark.slow
at_both = pytest.mark.parametrize("at", ["leader", "follower"])
both_tokens = pytest.mark.parametrize("role", ROLES)
OTHER = {"worker": "manager", "manager": "worker"}


async def token_of(wired, role):
    return parse_token(getattr(await wired.leader.tokens(), role))


async def join(wired, at, token, **fields):
    """Present a token without the joining node's own checks, and return the identity."""
    host, signing = getattr(wired, at), make_request()
    fields |= {"token": token.text(), "csr_pem": signing.pem, "hostname": "new", "cluster_version": CURRENT}
    async with bootstrap_channel(manager_on(host).credentials.root_pem, host.bootstrap) as channel:
        issued = await call(channel, "Bootstrap.IssueCertificate", **fields)
    return signing.certified(issued.certificate_pem, issued.root_certificate_pem)


@at_both
@both_tokens
async def test_token_grants_its_role_and_no_other(wired, role, at):
    token = await token_of(wired, role)
    identity = await join(wired, at, token)
    assert identity.role == f"swarmnet-{role}"
    assert (await wired.as_root("Control.GetNode", ref=identity.node_id)).node.role == ROLES[role]
    with pytest.raises(InvalidArgument):
        await join(wired, at, token, role=ROLES[OTHER[role]])


@at_both
@both_tokens
async def test_token_with_a_wrong_part_adds_no_node(wired, role, at):
    token = await token_of(wired, role)
    before = {each.node.meta.id for each in await wired.leader.nodes()}
    secret = token.secret.reveal()
    secrets = bytes(16), secret[:-1] + bytes([secret[-1] ^ 1])
    for wrong in (
        replace(token, digest=ROOT.digest),
        *(replace(token, secret=SecretBytes(each)) for each in secrets),
    ):
        with pytest.raises(BadToken):
            await join(wired, at, wrong)
    assert {each.node.meta.id for each in await wired.leader.nodes()} <= before


@at_both
@both_tokens
async def test_rotation_revokes_that_token_only(wired, role, at):
    old, other = await token_of(wired, role), await token_of(wired, OTHER[role])
    await wired.as_root("Control.RotateJoinToken", role=ROLES[role])
    with pytest.raises(BadToken):
        await join(wired, at, old)
    assert (await join(wired, at, await token_of(wired, role))).role == f"swarmnet-{role}"
    assert (await join(wired, at, other)).role == f"swarmnet-{OTHER[role]}"


@both_tokens
async def test_node_does_not_send_its_token_to_a_swarm_with_another_root(wired, role):
    token = replace(await token_of(wired, role), digest=ROOT.digest)
    refused = manager_on(wired.leader).refused
    before = refused["BAD_TOKEN"]
    with pytest.raises(BadToken):
        await enrol(token, [wired.leader.bootstrap], ca_pb2.IssueCertificateRequest(role=ROLES[role]))
    assert refused["BAD_TOKEN"] == before
    with pytest.raises(BadToken):
        await join(wired, "leader", token)
    assert refused["BAD_TOKEN"] == before + 1


async def test_bootstrap_port_is_rate_limited(tmp_path, monkeypatch):
    async with wired_swarm(tmp_path) as wired:
        monkeypatch.setattr(rate_limit, "BURST", 0)
        with pytest.raises(ResourceExhausted):
            await join(wired, "leader", await token_of(wired, "worker"))
