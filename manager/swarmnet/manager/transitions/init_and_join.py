"""`swarm init` and `swarm join` on a manager. Both follow `ManagerFiles.begin`."""

import asyncio
import secrets
import socket
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from swarmnet.api.v1 import ca_pb2, raft_pb2, raft_pb2_grpc
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.api.v1.control_pb2 import GetClusterRequest
from swarmnet.api.v1.control_pb2_grpc import ControlStub
from swarmnet.core.compat.version import CURRENT, check_swarm_supported
from swarmnet.core.errors import Internal, SwarmnetError, Unavailable
from swarmnet.core.identity.tokens import JoinToken
from swarmnet.core.ids import make_id
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.timestamps import seconds
from swarmnet.host.node.channel import ask_any, node_channel
from swarmnet.host.node.enrol import Enrolment, enrol
from swarmnet.host.node.identity import Identity, make_request
from swarmnet.host.system import docker_swarm
from swarmnet.manager.active import ActiveManager, Join
from swarmnet.manager.ca.authority import Authority, Subject
from swarmnet.manager.ca.files import ManagerFiles
from swarmnet.manager.ca.roots import Issuing
from swarmnet.manager.identity import CallerRole
from swarmnet.manager.raft.member import Joined, Member, end_of, member_of, message_of
from swarmnet.manager.settings import Settings
from swarmnet.manager.transitions.cluster_creation import FIRST_LOCK, ClusterOptions, create_cluster
from swarmnet.manager.transitions.role_change import RoleChange, RoleChangeFile

FIRST_LEAD_S: Final = 10.0
_JOIN_TIMEOUT_S: Final = 10.0
_PAUSE_S: Final = 0.1


async def init_swarm(settings: Settings, files: ManagerFiles, options: ClusterOptions) -> ActiveManager:
    """Create a new swarm with this manager as its only node.

    The identity is saved last, so an interrupted attempt is discarded at the next start.
    """
    if options.unlock_key is not None:
        files.lock.make(FIRST_LOCK, options.unlock_key)
    cluster_id, node_id = make_id(secrets.token_bytes(16)), make_id(secrets.token_bytes(16))
    authority = Authority.create(cluster_id, datetime.now(UTC))
    issuer = Issuing(authority, b"", authority.root_pem, seconds(options.certificate_lifetime))
    credentials = own_credentials(issuer, node_id, cluster_id)
    node = types.Node(
        meta=types.Meta(id=node_id),
        role=types.ROLE_MANAGER,
        hostname=socket.gethostname(),
        address=settings.address,
        bootstrap_address=settings.bootstrap_address,
        capabilities=types.NodeCapabilities(cluster_version=CURRENT),
    )
    active = ActiveManager(settings, files, credentials)
    await active.start(bootstrap=True)
    try:
        await active.wait_until_leading(FIRST_LEAD_S)
        now = seconds(active.store.now())
        await active.store.transact(
            lambda transaction: create_cluster(
                transaction, now, cluster_id=cluster_id, authority=authority, options=options, node=node
            )
        )
        files.save(active.credentials)
    except BaseException:
        await active.stop()
        raise
    return active


def own_credentials(
    issuer: Issuing, node_id: str, cluster_id: str, key: SecretBytes | None = None
) -> Identity:
    """Return a manager identity signed locally with the root key, for `key` or a new private key."""
    request = make_request(key)
    subject = Subject(node_id, CallerRole.MANAGER, cluster_id)
    certificate = issuer.authority.issue(request.pem, subject, datetime.now(UTC), issuer.lifetime_s)
    return Identity(certificate + issuer.chain_pem, request.key, issuer.roots_pem)


async def join_swarm(
    settings: Settings, files: ManagerFiles, token: JoinToken, addresses: Sequence[str]
) -> ActiveManager:
    """Join a swarm as a manager: exchange the join token for a certificate, then become a Raft member.

    The quorum may depend on a member at once. So the identity is saved first, as for a promotion, and an
    interrupted join continues as one.
    """
    request = ca_pb2.IssueCertificateRequest(
        hostname=socket.gethostname(),
        role=types.ROLE_MANAGER,
        address=settings.address,
        bootstrap_address=settings.bootstrap_address,
        key_derivation=types.KEY_DERIVATION_GOSSIP,
    )
    await asyncio.to_thread(docker_swarm.check_listener, settings.listen)  # before the swarm has this node
    enrolment = await enrol(token, addresses, request)
    await _check_swarm(enrolment, settings.address)
    active = ActiveManager(settings, files, enrolment.identity)

    async def ask() -> Joined:
        RoleChangeFile(settings.state_dir).save(RoleChange(CallerRole.MANAGER, enrolment.managers))
        files.save(enrolment.identity)
        try:
            return await admission(settings, enrolment)
        except SwarmnetError:
            files.erase_identity()
            raise

    await start_as_member(settings, active, ask)
    return active


async def _check_swarm(enrolment: Enrolment, own_address: str) -> None:
    """Refuse a swarm that is too old. As a member, this manager would count for its quorum and never vote."""
    with suppress(Unavailable):  # `join_raft` waits for a leader
        answer = await ask_any(
            [each for each in enrolment.managers if each != own_address],
            lambda address: node_channel(enrolment.identity, address),
            lambda channel: ControlStub(channel).GetCluster(GetClusterRequest(), timeout=_JOIN_TIMEOUT_S),
        )
        check_swarm_supported(answer.cluster.cluster_version)


async def start_as_member(settings: Settings, active: ActiveManager, join: Join | None) -> None:
    """Start a joining manager, and erase the record of its role change."""
    await active.start(join=join)
    try:
        RoleChangeFile(settings.state_dir).erase()
    except OSError:
        await active.stop()
        raise


async def admission(settings: Settings, enrolment: Enrolment) -> Joined:
    """Have this manager added to Raft, unless an interrupted attempt has recorded the leader's answer.

    Only a second manager records it: until that one runs, the swarm has no leader to ask again.
    """
    record = RoleChangeFile(settings.state_dir)
    if (change := record.load()) is not None and change.joined is not None:
        return change.joined
    joined = await join_raft(enrolment, settings.member(enrolment.identity.node_id))
    if len(joined.members) == 2:
        with suppress(OSError):  # creating the log may still succeed
            record.save(RoleChange(CallerRole.MANAGER, enrolment.managers, joined))
    return joined


async def join_raft(enrolment: Enrolment, me: Member) -> Joined:
    """Ask each manager in turn, until the leader adds this one to Raft or the timeout expires."""
    # the list already includes this manager
    others = [each for each in enrolment.managers if each != me.address]
    request = raft_pb2.RaftJoinRequest(member=message_of(me), cluster_version=CURRENT)
    deadline = asyncio.get_running_loop().time() + _JOIN_TIMEOUT_S
    while True:
        try:
            answer = await ask_any(
                others,
                lambda address: node_channel(enrolment.identity, address),
                lambda channel: raft_pb2_grpc.RaftStub(channel).Join(request, timeout=_JOIN_TIMEOUT_S),
            )
            break
        except Unavailable:
            if asyncio.get_running_loop().time() >= deadline:
                raise
        await asyncio.sleep(_PAUSE_S)
    if me.node_id not in {each.node_id for each in answer.members}:
        raise Internal("cannot join Raft: the leader's member list does not include this node")
    return Joined(tuple(member_of(each) for each in answer.members), end_of(answer.at))
