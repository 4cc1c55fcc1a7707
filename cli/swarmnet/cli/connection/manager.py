"""The swarm's managers, as the command line asks them: `swarmnet.client`, in a hurry and with its own words.

    SWARMNET_HOST=unix:///run/swarmnet/manager.sock    the default: root on a manager's host
    SWARMNET_HOST=10.0.0.1:2377,10.0.0.2:2377          with SWARMNET_CACERT, SWARMNET_CERT and SWARMNET_KEY

A manager that cannot be reached is passed over for the next one before anything is sent. Once a request is on
its way it is repeated only if it may be: a read, or a change that is the same when made twice.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from swarmnet.cli.connection.channels import (
    NOT_A_MANAGER,
    invoke,
    open_channel,
    refusal,
    to_error,
    unreachable,
)
from swarmnet.cli.connection.endpoint import Credentials, Endpoint, trusts_several
from swarmnet.cli.output.output import say
from swarmnet.client.blocking import BlockingClient
from swarmnet.client.control import A, Control, Dialogue, Q, Rpc, Stream
from swarmnet.client.tries import PASSING, UNDONE, Tries
from swarmnet.core.errors import NotAManager, SwarmnetError, Unavailable

if TYPE_CHECKING:
    import grpc

    from swarmnet.api.v1 import ca_pb2, control_pb2

CALL_TIMEOUT_S: Final = 30.0
INTERRUPTED: Final = "Interrupted: it may still be done. Look at the result before asking again."


class _Dial:
    """Connects to the first endpoint that accepts connections; to this host's worker where that is the one to
    ask."""

    def __init__(
        self, endpoints: Sequence[Endpoint], credentials: Credentials | None, worker_socket: str
    ) -> None:
        self.endpoints = list(endpoints)
        self._credentials = credentials
        self._worker_socket = worker_socket

    def open(self) -> grpc.Channel:
        self._reach()
        return open_channel(self.endpoints[0], self._credentials)

    def move_on(self) -> None:
        self.endpoints = self.endpoints[1:] + self.endpoints[:1]

    def explain(self, error: grpc.RpcError) -> SwarmnetError:
        return to_error(error, self.endpoints[0], self._credentials)

    def pause_after(self, tries: Tries, error: SwarmnetError, _now: float) -> float:
        """Tells who waits at a terminal at once that nobody can be reached, or leads: a manager has waited
        for a leader before it says so. Only what got lost on its way is asked again."""
        if isinstance(error, NotAManager) and self._turn_to_cluster_store():
            return 0.0
        tries.failed += 1
        most = max(2, len(self.endpoints)) if tries.rpc.repeatable else 1
        if tries.failed >= most or isinstance(error, UNDONE) or not isinstance(error, PASSING):
            raise error
        return 0.0

    def _reach(self) -> None:
        """Puts an endpoint that accepts connections first."""
        if len(self.endpoints) == 1:
            if not (why := refusal(self.endpoints[0])):
                return
        else:
            from swarmnet.client.nearest import first_in_reach

            address, why = first_in_reach(map(str, self.endpoints))
            if address:
                position = [str(each) for each in self.endpoints].index(address)
                self.endpoints = self.endpoints[position:] + self.endpoints[:position]
                return
        if self._worker_socket and not refusal(Endpoint(path=self._worker_socket)):
            if self._turn_to_cluster_store():
                return
            raise NotAManager(NOT_A_MANAGER)
        raise unreachable(",".join(map(str, self.endpoints)), why)

    def _turn_to_cluster_store(self) -> bool:
        """Ask this host's worker from now on, if its networks are in a cluster store."""
        from swarmnet.api.v1.local_pb2 import GetInfoRequest
        from swarmnet.cli.connection.daemons import Daemon

        worker, self._worker_socket = Endpoint(path=self._worker_socket), ""
        if not worker.path or refusal(worker):
            return False
        try:
            info = Daemon("worker", worker).call(lambda local: local.GetInfo, GetInfoRequest())
        except SwarmnetError:  # what it is asked for next, it refuses as well
            return False
        if info.cluster_store:
            self.endpoints = [worker]
        return bool(info.cluster_store)


class Manager(Control):
    """Whoever answers for the swarm: connects on first use, changes to another manager when one is gone."""

    def __init__(
        self, endpoints: Sequence[Endpoint], credentials: Credentials | None = None, worker_socket: str = ""
    ) -> None:
        self._credentials = credentials
        self._dial = _Dial(endpoints, credentials, worker_socket)
        self._client = BlockingClient(
            timeout_s=CALL_TIMEOUT_S, dial=self._dial, pause_after=self._dial.pause_after
        )
        self._answered = False
        self.leave, self.close = self._client.leave, self._client.close

    def invoke(self, rpc: Rpc[Q, A], request: Q, timeout_s: float | None = None) -> A:
        try:
            answer = self._client.invoke(rpc, request, timeout_s)
        except KeyboardInterrupt:
            if not rpc.reads:
                say(f"\n{INTERRUPTED}", err=True, nl=False)  # click ends the line
            raise
        self._answered = True
        return answer

    def stream(self, rpc: Stream[Q, A], request: Q) -> Generator[A]:
        return self._client.stream(rpc, request)

    def talk(self, rpc: Dialogue[Q, A], requests: Iterable[Q]) -> Generator[A]:
        return self._client.talk(rpc, requests)

    def certify(self, csr_pem: str, **another: Any) -> ca_pb2.IssueCertificateResponse:
        """A certificate for this client again, for its signing request; or for another client, as the fields
        of the request say."""
        from swarmnet.api.v1.ca_pb2 import RenewCertificateRequest
        from swarmnet.api.v1.ca_pb2_grpc import CertificateAuthorityStub

        rpc = CertificateAuthorityStub(self._client.channel()).IssueClientCertificate
        request = RenewCertificateRequest(csr_pem=csr_pem, **another)
        return invoke(rpc, request, CALL_TIMEOUT_S, self._dial.endpoints[0], self._credentials)

    def certificate_to_renew(self) -> Credentials | None:
        """The client's certificate, if a manager has said in this session that it should be renewed; or if it
        came while the root was being replaced, as it still trusts the old one."""
        mine = self._credentials
        if mine is None or not self._answered:
            return None
        return mine if self._client.should_renew or trusts_several(mine) else None

    def changes(self, kinds: Sequence[control_pb2.ObjectKind.ValueType]) -> Generator[control_pb2.WatchEvent]:
        """Every change from now on, as one manager tells them; Unavailable once the connection breaks."""
        from swarmnet.api.v1.control_pb2 import WatchRequest

        events = self.Watch(WatchRequest(kinds=kinds, bookmark=True))
        next(events)  # tells that the watch has begun

        def told() -> Generator[control_pb2.WatchEvent]:
            yield from events
            raise Unavailable("The manager ended the watch.", hint="Try again.")

        return told()
