"""Demo steps in which outsiders try to join the swarm and inject packets."""

import re
from collections.abc import Sequence
from typing import Final

from swarmnet.cli.lab.demo.stage import Stage, check, wait_for
from swarmnet.cli.lab.demo.steps import NETWORK, Facts, Step
from swarmnet.cli.lab.demo.wire import Capture, inject

ATTACKER: Final = "attacker"
"""Name of the lab host that runs no swarmnet daemon."""
OUTSIDER: Final = "outsider"
"""Name of the lab host that runs a worker without a valid join token."""
_DROPS: Final = (
    r"meta ipsec missing .*counter packets (\d+)",
    r"^\s*(\d+) +\d+ DROP .*udp.*policy match dir in",
    r"^XfrmInTmplMismatch\s+(\d+)",
)
"""Patterns for the drop counters of nftables, iptables and XFRM."""
_INJECTED: Final = 10
"""Number of packets to inject from the attacker's address, and again with a spoofed source."""


def refuse_outsiders(stage: Stage, facts: Facts) -> None:
    """Check that the swarm refuses a standalone process on a worker, and joins without a valid token."""
    output = stage.show(f"swarmnet run --network {NETWORK} host ping web", host="w1", expect=1)
    expected = (
        f"swarm-scoped network ({NETWORK}) is not compatible with `swarmnet run` or `docker run`. "
        "This network can only be used by a swarm service."
    )
    check(expected in output, "the refusal message is not the expected one")
    check("service create" in output, "the refusal does not say what to do instead")
    _refuse_join(stage)
    facts.append(
        "a standalone process, a host without a token and a host with a wrong token were all refused"
    )


def _refuse_join(stage: Stage) -> None:
    stage.lab.start(OUTSIDER, daemon="worker")
    manager = f"{stage.lab.host('m1').address}:2378"
    genuine = stage.ask("swarmnet swarm join-token -q worker").strip()
    authentic_part, _, secret = genuine.rpartition("-")
    wrong = f"{authentic_part}-{'0' * len(secret)}"
    for token, shown in (("letmein", "letmein"), (wrong, f"SWMTKN-1-…-{'0' * len(secret)}")):
        command = "swarmnet swarm join --token {} " + manager
        stage.show(
            command.format(token), host=OUTSIDER, expect=1, shown_as=command.format(shown), secret=token
        )
    stage.lab.kill(OUTSIDER)
    names = [row["Hostname"] for row in stage.rows("swarmnet node ls")]
    check(OUTSIDER not in names, "the outsider joined the swarm")


def inject_plaintext(stage: Stage, facts: Facts) -> None:
    """Inject plaintext VXLAN with the right addresses, port and VNI, and check that the host drops it."""
    tasks = stage.tasks("web")
    victim, neighbour = tasks[0], tasks[1]
    target = stage.target(NETWORK, victim, neighbour)
    attacker = stage.lab.network_namespace(stage.lab.host(ATTACKER))
    before = _dropped(stage, victim.host.name)
    at_host = Capture(stage.lab.network_namespace(victim.host), frozenset({"eth0"}))
    in_task = Capture(stage.namespace_of(victim), frozenset({"eth0"}))
    stage.screen.command(
        ATTACKER,
        f"send {2 * _INJECTED} VXLAN packets for {victim.name} to {target.host_address}:{target.port}",
    )
    with at_host, in_task:
        inject(attacker, target, _INJECTED)
        inject(attacker, target, _INJECTED, spoofed_source=neighbour.host.address)
        wait_for(lambda: at_host.counts.marked >= 2 * _INJECTED, "the injected packets do not reach the host")
        wait_for(lambda: _dropped(stage, victim.host.name) - before >= 2 * _INJECTED,
                 "the kernel did not count the injected packets as dropped")  # fmt: skip
    dropped = _dropped(stage, victim.host.name) - before
    stage.figure("injected", 2 * _INJECTED)
    stage.figure("injected_reached_host", at_host.counts.marked)
    stage.figure("injected_dropped", dropped)
    stage.figure("injected_delivered", in_task.counts.marked)
    check(in_task.counts.marked == 0, f"{in_task.counts.marked} injected packets arrived in the task")
    facts.append(
        f"{at_host.counts.marked} reached the host, the kernel dropped {dropped}, 0 arrived in the task"
    )


def _dropped(stage: Stage, host: str) -> int:
    """Return the number of inbound plaintext packets dropped by the host's firewall and XFRM policy."""
    counters = "nft list table inet swarmnet; iptables-legacy -w -nvxL INPUT; cat /proc/net/xfrm_stat"
    return count_drops(stage.lab.run(host, ["sh", "-c", counters]).stdout)


def count_drops(text: str) -> int:
    """Return the sum of the inbound guards' counters in a listing of the firewall and XFRM's statistics."""
    return sum(int(count) for pattern in _DROPS for count in re.findall(pattern, text, re.MULTILINE))


OUTSIDERS: Final[Sequence[Step]] = (Step("Outsiders try to join", refuse_outsiders),)
INJECTION: Final[Sequence[Step]] = (Step("The attacker sends plaintext VXLAN to a task", inject_plaintext),)
