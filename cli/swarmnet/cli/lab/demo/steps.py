"""The demo's steps, from six bare hosts to a service on an encrypted network."""

import errno
import re
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from swarmnet.cli.lab.demo.pinger import Pinger
from swarmnet.cli.lab.demo.stage import CheckFailed, Stage, Task, check, wait_for
from swarmnet.cli.lab.demo.wire import MARKER, Capture
from swarmnet.cli.lab.layouts import drop_esp
from swarmnet.core.ids import ID_LENGTH
from swarmnet.core.limits import ESP_ICV_BITS, ESP_KEY_BYTES, ESP_SALT_BYTES, MAX_HEARTBEAT_PERIOD_S

NETWORK: Final = "my-multi-host-network"
_FETCH: Final = (
    "import sys,urllib.request as r;print(r.urlopen('http://'+sys.argv[1],timeout=10).read().decode())"
)
_CONNECT: Final = (
    "import socket,sys;s=socket.socket();s.settimeout(1);sys.exit(s.connect_ex((sys.argv[1],80)))"
)
"""Exits with the connection's errno, which is EAGAIN after a timeout."""
_PINGS_PER_S: Final = 200
_REPLIES: Final = 20
"""Number of pings that must be answered before a rotation, and again after it."""
_SA: Final = re.compile(
    r"(?P<id>src \S+ dst \S+\s+proto esp spi \S+).*?"
    r"aead rfc4106\(gcm\(aes\)\) 0x(?P<key>[0-9a-f]+) \(\d+ bits\) (?P<icv>\d+)",
    re.DOTALL,
)

Facts = list[str]


@dataclass(frozen=True, slots=True)
class Step:
    title: str
    act: Callable[[Stage, Facts], None]


def hosts_up(stage: Stage, facts: Facts) -> None:
    """List the lab's hosts, whose daemons are running but not yet in a swarm."""
    for host in stage.lab.hosts:
        daemon = f"swarmnet-{host.kind}" if host.kind != "bare" else "(no swarmnet)"
        stage.screen.output(f"{host.name:<9} {host.address:<13} {daemon}")
    facts.append(f"{len(stage.lab.hosts)} hosts on one underlay, 10.133.0.0/24")


def init(stage: Stage, facts: Facts) -> None:
    elapsed = stage.figure("init_s", _timed(lambda: stage.show("swarmnet swarm init", quiet=True)))
    # A worker that waits for the CPU must not count as failed, which would replace its tasks.
    stage.ask(f"swarmnet swarm update --dispatcher-heartbeat {MAX_HEARTBEAT_PERIOD_S}s")
    facts.append(f"m1 is the leader of a new swarm after {elapsed:.2f} s")


def join(stage: Stage, facts: Facts) -> None:
    taken = []
    for kind in ("manager", "worker"):
        token = stage.ask(f"swarmnet swarm join-token -q {kind}").strip()
        joining = [host for host in stage.lab.hosts if host.kind == kind and host.name != stage.manager]
        taken += [_join(stage, host.name, token) for host in joining]
    stage.figures["join_s"] = [round(each, 3) for each in taken]
    wait_for(lambda: _ready(stage) == 6, "not all six nodes are ready")
    stage.show("swarmnet node ls")
    facts.append(f"3 managers and 3 workers ready, every join within {max(taken):.2f} s")


def _join(stage: Stage, host: str, token: str) -> float:
    typed = f"swarmnet swarm join --token {token} {stage.lab.host('m1').address}:2378"
    shown = typed.replace(token, token[:14] + "…")
    return _timed(lambda: stage.show(typed, host=host, shown_as=shown, secret=token))


def create_network(stage: Stage, facts: Facts) -> None:
    output: Facts = []
    command = f"swarmnet network create --driver overlay --opt encrypted {NETWORK}"
    taken = stage.timed("network_create_s", lambda: output.append(stage.show(command)))
    network_id = output[0].strip() or _network_id(stage)
    check(
        bool(re.fullmatch(rf"[0-9a-z]{{{ID_LENGTH}}}", network_id)),
        f"{network_id!r} is not a 25-character ID",
    )
    facts.append(f"got a {len(network_id)}-character ID after {taken:.2f} s")


def _network_id(stage: Stage) -> str:
    """Look up the network's ID, which a `network create` that timed out has not printed."""
    return next(row["ID"] for row in stage.rows("swarmnet network ls") if row["Name"] == NETWORK)


def create_service(stage: Stage, facts: Facts) -> None:
    page = stage.lab.folder / "page" / "index.html"
    page.parent.mkdir()
    page.write_text(f"{MARKER.decode()}: hello from a task\n")
    mount = f"--mount type=bind,source={page.parent},target=/srv,readonly"
    server = f"{mount} host python3 -m http.server 80 --directory /srv"
    command = f"swarmnet service create --name web --replicas 3 --network {NETWORK} {server}"
    taken = stage.timed("service_converged_s", lambda: stage.watch(command))
    tasks = _wait_for_tasks(stage, "web", 3)
    stage.show("swarmnet service ps web")
    check(len({task.host.name for task in tasks}) == 3, "the tasks are not spread, one on each worker")
    stage.figure("tasks", len(tasks))
    facts.append(f"3 tasks, one on each worker, after {taken:.2f} s")


def _wait_for_tasks(stage: Stage, service: str, count: int) -> list[Task]:
    """Return the service's tasks once all run. A `service create` that timed out has not waited for them."""
    tasks: list[Task] = []

    def all_run() -> bool:
        tasks[:] = stage.tasks(service)
        return len(tasks) == count

    wait_for(all_run, f"{service} does not have {count} running tasks")
    return tasks


def fetch_page(stage: Stage, facts: Facts) -> None:
    """Fetch pages between tasks, and check that the underlay carries only ESP."""
    tasks = stage.tasks("web")
    pairs = list(zip(tasks, [*tasks[1:], tasks[0]], strict=True))
    ports = frozenset(host.name for host in stage.lab.hosts)
    with Capture("/proc/self/ns/net", ports) as capture:
        taken = _timed(lambda: _fetch_when_ready(stage, *pairs[0], show=True))
        for client, server in pairs[1:]:
            _fetch_when_ready(stage, client, server)
    seen = capture.counts
    esp = seen.esp + seen.esp_in_udp  # workers whose path probes are answered late fall back to UDP
    stage.screen.output(f"on the underlay: {esp} ESP packets, {seen.plaintext} plaintext VXLAN packets")
    for name, value in (("page_s", taken), ("pages", len(pairs)), ("esp_packets", esp),
                        ("plaintext_packets", seen.plaintext)):  # fmt: skip
        stage.figure(name, value)
    check(esp > 0, "the capture saw no ESP packet")
    check(seen.plaintext == 0, f"{seen.plaintext} plaintext packets on the underlay")
    facts.append(f"{len(pairs)} pages between {len(tasks)} tasks; {esp} ESP packets, 0 in plaintext")


def _fetch_when_ready(stage: Stage, client: Task, server: Task, *, show: bool = False) -> None:
    argv = ["python3", "-c", _FETCH, server.address]
    if show:
        stage.screen.command(f"{client.name} on {client.host.name}", f"fetch http://{server.address}/")
    last: list[str] = [""]

    def fetched() -> bool:
        result = stage.in_task(client, argv)
        last[0] = result.stdout + result.stderr
        return result.returncode == 0 and MARKER.decode() in result.stdout

    wait_for(fetched, f"{client.name} gets no page from {server.name}")
    if show:
        stage.screen.output(last[0])


def read_associations(stage: Stage, facts: Facts) -> None:
    """Check that every SA uses AES-256-GCM with a distinct key. Keys are never displayed."""
    keys: dict[str, str] = {}
    total = 0
    for host in stage.lab.of_kind("worker"):
        text = "\n" + stage.lab.run(host.name, ["ip", "-s", "xfrm", "state"]).stdout
        associations = [f"src {part}" for part in text.split("\nsrc ")[1:]]
        check(len(associations) >= 4, f"{host.name} has {len(associations)} SAs, not 2 for each of 2 peers")
        keys |= dict(_measure(each, host.name) for each in associations)
        total += len(associations)
        if host.name == "w1":
            stage.screen.command(host.name, "ip xfrm state")
            first = "\n".join(associations[0].splitlines()[:4])
            stage.screen.output(re.sub(r"0x[0-9a-f]{72}", "0x… (not shown)", first))
    check(len(set(keys.values())) == len(keys), "two SAs have the same key")
    stage.figure("security_associations", total)
    facts.append(
        f"{total} SAs on 3 hosts, {len(keys)} directions with a key each: AES-256-GCM, tag 128 bits, ESN"
    )


def _measure(association: str, host: str) -> tuple[str, str]:
    """Return an SA's identity and key. Raise CheckFailed unless it is AES-256-GCM with a full tag and ESN."""
    sa = _SA.search(association)
    if sa is None:
        raise CheckFailed(f"an SA on {host} is not AES-GCM")
    bits = len(sa["key"]) * 4 - ESP_SALT_BYTES * 8
    check(bits == ESP_KEY_BYTES * 8, f"an SA on {host} has a key of {bits} bits")
    check(int(sa["icv"]) == ESP_ICV_BITS, f"an SA on {host} has a tag of {sa['icv']} bits")
    check("flag esn" in association, f"an SA on {host} has no extended sequence numbers")
    return sa["id"], sa["key"]


def verify_encryption(stage: Stage, facts: Facts) -> None:
    """Run `encryption verify`, and check that all six directions are encrypted."""
    output = stage.show(f"swarmnet encryption verify {NETWORK}")
    proved = [line for line in output.splitlines() if line.endswith("encrypted")]
    stage.figure("directions_proved_encrypted", len(proved))
    check(len(proved) == 6, f"{len(proved)} of 6 directions between 3 hosts were verified as encrypted")
    facts.append("6 of 6 directions verified: encrypted and decrypted by SAs, only ESP on the wire")


def rotate_keys(stage: Stage, facts: Facts) -> None:
    first, second = stage.tasks("web")[:2]
    epoch = _epoch(stage)
    stage.screen.command(
        f"{first.name} on {first.host.name}", f"ping -i {1 / _PINGS_PER_S} {second.address} &"
    )
    with Pinger(stage.namespace_of(first), second.address, _PINGS_PER_S) as pings:
        wait_for(lambda: len(pings.answered) >= _REPLIES, "no replies to pings before the rotation")
        before = pings.sent
        taken = stage.timed("rotation_s", lambda: stage.watch(f"swarmnet key rotate --network {NETWORK}"))
        after = pings.sent
        wait_for(lambda: pings.sent >= after + _REPLIES, "no pings were sent after the rotation")
    rate = pings.sent / pings.elapsed_s
    stage.figure("rotation_pings", pings.sent)
    stage.figure("rotation_pings_per_s", rate)
    stage.figure("rotation_pings_lost", pings.lost)
    check(after > before, "no ping was sent during the rotation")
    check(pings.lost == 0, f"{pings.lost} of {pings.sent} pings lost during the rotation")
    new_epoch = _epoch(stage)
    check(new_epoch > epoch, "the network's epoch is still the old one")
    facts.append(f"epoch {epoch} → {new_epoch} in {taken:.1f} s; {pings.sent} pings at {rate:.0f}/s, 0 lost")


def kill_leader(stage: Stage, facts: Facts) -> None:
    leader = _wait_for_leader(stage)
    stage.manager = next(host.name for host in stage.lab.of_kind("manager") if host.name != leader)
    stage.screen.command(leader, "kill -9 $(pidof swarmnet-manager)")
    stage.lab.kill(leader)
    command = f"swarmnet service create --name second --replicas 2 --network {NETWORK} host sleep infinity"
    taken = stage.timed("after_leader_killed_s", lambda: stage.watch(command))
    _wait_for_tasks(stage, "second", 2)
    stage.show("swarmnet service ls")
    facts.append(f"{leader} killed; a new service with 2 tasks was running {taken:.2f} s later")


def _wait_for_leader(stage: Stage) -> str:
    leaders: list[str] = []

    def has_leader() -> bool:
        rows = stage.rows("swarmnet node ls")
        leaders.extend(row["Hostname"] for row in rows if row["ManagerStatus"] == "Leader")
        return bool(leaders)

    wait_for(has_leader, "no manager is the leader")
    return leaders[0]


def deny_by_default(stage: Stage, facts: Facts) -> None:
    """Allow only `web` to connect to `web`, and check that `second` is denied and listed by name."""
    outsider = stage.tasks("second")[0]
    server, client = (task for task in stage.tasks("web") if task.host.name != outsider.host.name)
    stage.show(f"swarmnet network update --policy enforce {NETWORK}")
    stage.show("swarmnet service update --detach --allow-from-add web:80 web")
    stage.screen.command(f"{outsider.name} on {outsider.host.name}", f"connect {server.address}:80")
    connect = ["python3", "-c", _CONNECT, server.address]
    command, flows = f"swarmnet network flows {NETWORK}", [""]

    def is_denied() -> bool:
        if stage.in_task(outsider, connect).returncode != errno.EAGAIN:
            return False
        flows[0] = stage.ask(command)  # a stall also causes a timeout, but no denied flow
        return _count_denied(flows[0]) > 0

    wait_for(is_denied, "second still reaches web, or the denied flow is not listed")
    stage.screen.output("timed out")
    stage.screen.command(stage.manager, command)
    stage.screen.output(flows[0])
    check(stage.figure("denied_flows", _count_denied(flows[0])) == 1, "the denied flow is listed twice")
    _fetch_when_ready(stage, client, server, show=True)
    facts.append("web reaches web; second is denied by the receiving node and listed by name")


def _count_denied(flows: str) -> int:
    return sum(line.split()[:4] == ["second", "web", "80/tcp", "denied"] for line in flows.splitlines())


def block_esp(stage: Stage, facts: Facts) -> None:
    """Drop ESP on the underlay, and check that tasks connect again, through ESP in UDP."""
    client, server = (tasks := stage.tasks("web"))[:2]

    def connects() -> bool:
        return stage.in_task(client, ["python3", "-c", _CONNECT, server.address]).returncode == 0

    with Capture("/proc/self/ns/net", frozenset(host.name for host in stage.lab.hosts)) as capture:
        drop_esp(stage.lab.of_kind("worker"))
        stage.screen.output("the underlay now drops IP protocol 50")
        taken = stage.timed("esp_fallback_s", lambda: wait_for(connects, "traffic does not recover"))
        _fetch_when_ready(stage, client, server, show=True)
    seen = capture.counts
    check(stage.figure("esp_in_udp_packets", seen.esp_in_udp) > 0, "the capture saw no ESP in UDP")
    check(seen.plaintext == 0, f"{seen.plaintext} plaintext packets on the underlay")
    check(stage.tasks("web") == tasks, "a task was replaced")
    facts.append(
        f"the same tasks connect after {taken:.1f} s; {seen.esp_in_udp} packets in UDP, 0 in plaintext"
    )


def _ready(stage: Stage) -> int:
    return sum(row["Status"] == "Ready" for row in stage.rows("swarmnet node ls"))


def _epoch(stage: Stage) -> int:
    return next(int(row["Epoch"]) for row in stage.rows("swarmnet key ls") if row["Name"] == NETWORK)


def _timed(action: Callable[[], object]) -> float:
    started = time.monotonic()
    action()
    return time.monotonic() - started


SETUP: Final[Sequence[Step]] = (
    Step("Start six hosts, an attacker and an outsider, each in its own network namespace", hosts_up),
    Step("Initialize a swarm on the first manager", init),
    Step("Join the other hosts with tokens", join),
    Step("Create an encrypted network", create_network),
    Step("Create a service with three replicas on it", create_service),
    Step("Fetch pages between tasks on different hosts; the underlay sees only ESP", fetch_page),
    Step("Inspect the kernel's security associations", read_associations),
    Step("Verify encryption between every pair of hosts", verify_encryption),
)
UNDER_STRESS: Final[Sequence[Step]] = (
    Step("Rotate keys under up to 200 pings per second", rotate_keys),
    Step("Kill the leader", kill_leader),
)
POLICY: Final = Step("Deny by default, allow one service, and list the flows", deny_by_default)
FALLBACK: Final = Step("Block ESP, as some clouds do; traffic recovers as ESP in UDP", block_esp)
