"""Checks that connections, names and new tasks avoid dead tunnels, and that new ones work."""

import random
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from tests.explore.actions.services import PORT_CHECK
from tests.explore.driver import evictions, outside, requests, waits
from tests.explore.driver.failure import require_none
from tests.explore.driver.prober import Probe, Prober
from tests.explore.driver.swarm import Swarm
from tests.explore.driver.visitor import is_running, visitor
from tests.explore.model.names import all_lookups
from tests.explore.model.routes import Flow, Route, ToEndpoint, all_routes
from tests.explore.model.state import SWARM_PORT, Placement

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import types_pb2 as types

_NOTICE_S: Final = 10.0
"""The time after which no new connection may take a dead path."""
_RETURN_S: Final = 60.0
_ROUTES: Final = 8
_ESP: Final = "ip protocol 50"
_WATCH_S: Final = 2.0
_NEW_ADDRESS: Final = "10.133.0.99"
_TABLE: Final = "table bridge explore"
_ONE_DATAGRAM: Final = "exec 3<>/dev/udp/listener/80 && echo >&3 && read -n1 -t20 <&3"


def _drop(swarm: Swarm, host: str, *kinds: str) -> None:
    rules = [f"ip {end} {swarm.model.address(host)} {e} drop" for end in ("saddr", "daddr") for e in kinds]
    chain = "\n".join(["type filter hook forward priority 0", *rules])
    subprocess.run(
        ["nft", "-f-"], input=f"{_TABLE} {{\nchain block {{\n{chain}\n}}\n}}\n", text=True, check=True
    )


def block(swarm: Swarm, host: str, network: str) -> dict[str, int]:
    drop = partial(_drop, swarm, host, _ESP, "udp dport { 4500, 4789 }", "udp sport 4500")

    def unreported() -> list[str]:
        nodes = (each.node for each in swarm.api.ListNodes(control.ListNodesRequest()).nodes)
        blocked = types.CONDITION_KIND_BLOCKED
        aware = {e.hostname for e in nodes if any(one.kind == blocked for one in e.capabilities.conditions)}
        return [f"{each} reports no dead path" for each in swarm.model.setup.workers if each not in aware]

    counts = _watch(swarm, host, [*swarm.model.networks, "ingress"], drop)
    waits.until_none(swarm, "dead_paths_are_reported", unreported)
    _place_tasks(swarm, host, network)
    return counts


def unblock() -> None:
    subprocess.run(["nft", f"delete {_TABLE}"], check=True)


def block_esp(swarm: Swarm, host: str, network: str) -> dict[str, int]:
    """Drop ESP. The host's tasks must soon answer again, and `status` must name the fallback."""
    routes = [each for each in _encrypted_routes(swarm, host) if each.network == network][:_ROUTES]
    waits.until_none(swarm, "new_connections_follow_rules", partial(_unanswered, routes))
    _drop(swarm, host, _ESP)
    waits.until_none(swarm, "esp_falls_back", partial(_unanswered, routes), _NOTICE_S)

    def unreported() -> list[str]:
        out = " ".join(swarm.attempt("status").out.split())
        return [] if _fallbacks(swarm, host) and "UDP port 4500" in out else [f"`status` says: {out}"]

    def watch() -> None:
        waits.until_none(swarm, "fallbacks_are_reported", unreported)
        time.sleep(_WATCH_S)

    return {"requests answered in UDP": requests.none_may_fail(swarm, "esp_falls_back", routes, watch)}


def unblock_esp(swarm: Swarm, host: str) -> dict[str, int]:
    def watch() -> None:
        unblock()
        limit_s = _RETURN_S * 2**swarm.model.past_outages + _NOTICE_S
        waits.until_none(swarm, "esp_returns", partial(_fallbacks, swarm, host), limit_s)
        time.sleep(_WATCH_S)

    routes = _encrypted_routes(swarm, host)[:_ROUTES]
    waits.until_none(swarm, "esp_falls_back", partial(_unanswered, routes))
    return {
        "requests answered in returns to ESP": requests.none_may_fail(swarm, "esp_returns", routes, watch)
    }


def _encrypted_routes(swarm: Swarm, host: str) -> list[Route]:
    """Return the allowed routes from and to the host's tasks, shuffled. No balancer can avoid them."""
    routes = [
        each
        for each in all_routes(swarm.model, requests.await_calm(swarm))
        if isinstance(each, ToEndpoint) and each.encrypted and each.flow is Flow.NEW
        if each.hosts() > {host} and each.verdict(swarm.model).passes
    ]
    return random.sample(routes, len(routes))


def _unanswered(routes: Sequence[Route]) -> list[str]:
    probes = Prober().exchange(Probe(each, 1) for each in routes)
    return [f"{each.target}: {each.error}" for each in probes if not each.reply]


def _fallbacks(swarm: Swarm, host: str) -> list[str]:
    """Describe the host's paths that use UDP, except those through a router, which always do."""
    nodes = {each.node.meta.id: each.node for each in swarm.api.ListNodes(control.ListNodesRequest()).nodes}
    pairs = (
        (node.hostname, nodes[each.peer_node_id].hostname)
        for node in nodes.values()
        for each in node.capabilities.conditions
        if each.kind == types.CONDITION_KIND_ESP_IN_UDP and each.peer_node_id in nodes
    )
    router = swarm.model.setup.behind_router
    return ["{} uses UDP with {}".format(*each) for each in pairs if host in each and router not in each]


def fence(swarm: Swarm, host: str, network: str, leaving: Sequence[str]) -> dict[str, int]:
    def rotate() -> None:
        swarm.command("key", "rotate")  # ends any earlier rotation, which the short deadline would hit too
        swarm.command("swarm", "update", "--key-rotation-deadline=10s")
        swarm.lab.impair(host, loss=1, ports=[SWARM_PORT, SWARM_PORT + 1])
        swarm.attempt("key", "rotate", f"--network={network}")
        swarm.command("swarm", "update", "--key-rotation-deadline=5m")
        require_none("replaceable_tasks_leave", evictions.not_leaving(swarm, host, leaving))
        _place_tasks(swarm, host, network)

    return _watch(swarm, host, [network], rotate, may_go_down=True)


def renumber(swarm: Swarm, host: str) -> dict[str, int]:
    def unnamed() -> list[str]:
        out = swarm.attempt("status").out
        return [] if _NEW_ADDRESS in out else [f"`status` does not name {_NEW_ADDRESS}: {out}"]

    def change(address: str) -> None:
        outside.set_public_address(swarm.lab, host, address)
        for each in swarm.model.setup.hosts:  # a cached MAC would keep the old address reachable for a while
            swarm.shell(each, f"ip neigh flush to {swarm.model.address(host)}")

    counts = _watch(
        swarm, host, [*swarm.model.networks, "ingress"], partial(change, _NEW_ADDRESS), may_go_down=True
    )
    waits.until_none(swarm, "dead_paths_are_reported", unnamed)
    change(swarm.model.address(host))
    return counts


def _watch(
    swarm: Swarm, host: str, networks: Sequence[str], cut: Callable[[], None], *, may_go_down: bool = False
) -> dict[str, int]:
    """Cut the host off these networks. Each balancer must then use the tasks on its own side."""
    placement = requests.await_calm(swarm)

    def has_choice(route: Route) -> bool:
        service = swarm.model.services[route.service]
        if may_go_down and (
            host in (route.source.host, route.via) or (service.replicas and not service.checks_port)
        ):
            return False
        return route.overlay in networks and len({each.host == host for each in route.servers}) > 1

    routes = requests.working_routes(swarm, placement, has_choice)
    cut()
    time.sleep(swarm.limit_s(_NOTICE_S))
    answered = requests.none_may_fail(
        swarm, "connections_avoid_dead_paths", routes, lambda: time.sleep(_WATCH_S)
    )
    require_none("names_avoid_dead_paths", list(_dead_answers(swarm, placement, host, networks)))
    return {"requests answered beside dead paths": answered, "dead paths judged": 1}


def _dead_answers(swarm: Swarm, placement: Placement, host: str, networks: Sequence[str]) -> Iterator[str]:
    """Ask for the names that have addresses on both sides. The bystanders' lookups cover the others."""
    dead = {
        one for e in placement.endpoints if e.host == host for each in e.addresses.values() for one in each
    }
    lookups = (
        e for e in all_lookups(swarm.model, placement) if e.source.host != host and e.scope in networks
    )
    mixed = (each for each in lookups if each.answers[0] & dead and each.answers[0] - dead)
    for probe in Prober().exchange(Probe(each, swarm.limit_s(5)) for each in mixed):
        if not probe.reply or probe.reply & dead:
            yield f"{probe.target}: {sorted(probe.reply or ())}, while {host} has {sorted(dead)}"


def _place_tasks(swarm: Swarm, host: str, network: str) -> None:
    node = next(each.node for each in swarm.journal.alive() if each.host == host)
    words = (
        f"--network={network}",
        f"--replicas={swarm.model.setup.worker_count}",
        "host",
        "sleep",
        "infinity",
    )
    with visitor(swarm, "newcomer", *words, until=lambda task: task.node_id) as tasks:
        misplaced = [f"newcomer.{each.slot} is on {host}" for each in tasks if each.node_id == node]
        require_none("new_tasks_avoid_dead_paths", misplaced)


def send_first_packets(swarm: Swarm, host: str, other: str) -> dict[str, int]:
    requests.await_calm(swarm)
    swarm.command("network", "create", "--opt=encrypted", "fresh")
    server = "--network=fresh", f"--constraint=node.hostname=={other}", *PORT_CHECK, "host", *swarm.server
    client = ["--network=fresh", f"--constraint=node.hostname=={host}", "--restart-condition=none"]
    client += "--mode=replicated-job", "host", "bash", "-c", _ONE_DATAGRAM
    with visitor(swarm, "listener", *server, until=is_running):
        for name in ("first", "second"):
            with visitor(swarm, name, *client, until=lambda e: e.state > types.TASK_STATE_RUNNING) as tasks:
                failed = (each for each in tasks if each.state != types.TASK_STATE_COMPLETE)
                require_none(
                    "first_packets_arrive", [f"the {name} task on {host}: {e.message}" for e in failed]
                )
            swarm.command("node", "wait")
    swarm.settle()
    swarm.command("network", "rm", "fresh")
    return {"first packets": 2}
