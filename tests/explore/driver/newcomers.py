"""Checks of new tasks on networks of their own: what they know at first, and whose address they get."""

from typing import Final

from tests.explore.actions.services import PORT_CHECK
from tests.explore.driver import interludes, requests, waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.visitor import is_running, tasks_of, visitor
from tests.explore.model.interludes import Interlude
from tests.explore.model.routes import ToVirtualIp
from tests.explore.model.state import TARGET_PORTS, Endpoint

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

_NETWORK: Final = "--network=fresh"
_ONE_REQUEST: Final = "exec 3<>/dev/tcp/{}/80 && echo >&3 && read -n1 -t20 <&3"
_SMALL_SUBNET: Final = "10.58.0.0/29"
_RIVALS: Final = 3
"""That subnet has five addresses: a server's two, a client's, and one too few for these."""


def connect_first(swarm: Swarm, host: str, other: str, interlude: Interlude | None) -> dict[str, int]:
    """Start two jobs as the host's first tasks on a network. Each looks a name up and connects, once."""
    names = {"virtual": "listener", "direct": "tasks.listener"}

    def run_jobs() -> None:
        for job, name in names.items():
            words = f"--name={job}", "--mode=replicated-job", "--restart-condition=none", *_on(host)
            swarm.command("service", "create", "-d", *words, "host", "bash", "-c", _ONE_REQUEST.format(name))
        waits.until_none(swarm, "swarm_settles", lambda: [f"{e} has not ended" for e in names if not end(e)])

    def end(job: str) -> types.Task | None:
        return next((e for e in tasks_of(swarm, job) if e.state > types.TASK_STATE_RUNNING), None)

    requests.await_calm(swarm)
    swarm.command("network", "create", *["--opt=encrypted"] * swarm.model.setup.esp, "fresh")
    with visitor(swarm, "listener", *_on(other), *PORT_CHECK, "host", *swarm.server, until=is_running):
        interludes.beside(swarm, interlude, run_jobs)
        failed = (each for each in names if end(each).state != types.TASK_STATE_COMPLETE)
        logs = (f"{names[e]} from {host}: {swarm.transcript('service', 'logs', e)}" for e in failed)
        require_none("first_connections_succeed", list(logs))
        swarm.command("service", "rm", *names)
    _remove_network(swarm)
    return {"first connections": len(names)}


def reuse_address(swarm: Swarm, host: str, other: str, interlude: Interlude | None) -> dict[str, int]:
    """Stop a service's last task while another service waits for its address, under the host's requests."""
    server, nameless = (*_on(other), *PORT_CHECK, "host", *swarm.server), "--endpoint-mode=dnsrr"
    client = nameless, *_on(host), "--stop-grace-period=0s", "host", "sleep", "infinity"

    def await_rivals(count: int) -> None:
        def too_few() -> list[str]:
            running = sum(map(is_running, tasks_of(swarm, "rival")))
            return [f"rival has {running} tasks, not {count}"] * (running != count)

        waits.until_none(swarm, "swarm_settles", too_few)

    def hand_over() -> None:
        swarm.command("service", "scale", "-d", "listener=0")
        await_rivals(_RIVALS)

    requests.await_calm(swarm)
    swarm.command("network", "create", f"--subnet={_SMALL_SUBNET}", "fresh")
    with (
        visitor(swarm, "listener", *server, until=is_running) as (old,),
        visitor(swarm, "caller", *client, until=is_running) as (caller,),
        visitor(swarm, "rival", nameless, f"--replicas={_RIVALS}", *server, until=lambda _: True),
    ):
        await_rivals(_RIVALS - 1)
        route = _to_listener(swarm, caller, host)
        waits.until_none(
            swarm,
            "new_connections_follow_rules",
            lambda: [f"{route}: {e.error}" for e in Prober().exchange([Probe(route, 1)]) if not e.reply],
        )
        probes = requests.during(swarm, [route], hand_over, interlude)
        wrong = [f"{route}: {e.reply}" for e in probes if e.reply and e.reply.split()[0] != old.meta.id]
        require_none("no_other_service_answers", wrong)
    _remove_network(swarm)
    return {"requests beside a reused address": len(probes)}


def _on(host: str) -> tuple[str, str]:
    return _NETWORK, f"--constraint=node.hostname=={host}"


def _to_listener(swarm: Swarm, task: types.Task, host: str) -> ToVirtualIp:
    (virtual,) = swarm.api.GetService(control.GetRequest(ref="listener")).service.virtual_addresses
    source = Endpoint(task.meta.id, "caller", "caller", host, {}, swarm.sandbox(host, task.meta.id))
    address = virtual.address.split("/")[0]
    return ToVirtualIp(source=source, address=address, port=TARGET_PORTS[0], protocol="tcp", servers=())


def _remove_network(swarm: Swarm) -> None:
    swarm.settle()
    swarm.command("network", "rm", "fresh")
