"""Benchmark of attaching a container through cnitool, on an unencrypted network in a lab.

    python -m bench.cni [--rounds 10] [--parallel 100]

Each round times three things until the new namespace has a ping answered: an ADD and a scale-up by one task,
whose peer is on another node, and an ADD of the reference `bridge` plugin, whose peer is its host.
"""

import json
import shlex
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Final

from bench.report import Report, Target, new_parser, parse, reporting
from tests.e2e.cni import FOLDER, Box, configure, hide_result_cache, sh
from tests.e2e.labs import Swarm, eventually

from swarmnet.lab import running

_GATEWAY: Final = "192.168.77.1"
_BRIDGE: Final = {
    "cniVersion": "1.0.0",
    "name": "bridge",
    "type": "bridge",
    "isGateway": True,
    "ipam": {"type": "host-local", "subnet": "192.168.77.0/24"},
}


def reach(address: str) -> str:
    """Return a command that ends at the first answer from `address`."""
    return f"ping -q -c 1 -i 0.005 -w 60 {address}"


def time_add(box: Box, peer: str) -> float:
    began = time.perf_counter()
    sh(box.lab, box.host, f"{shlex.join(box.command('add'))}; nsenter --net={box.path} {reach(peer)}")
    return 1e3 * (time.perf_counter() - began)


def time_scale(swarm: Swarm, replicas: int, report: Report) -> float:
    """Add a task, which logs the time of its first answer."""
    began = time.time()
    sh(swarm.lab, "m1", f"swarmnet service scale --detach scaled={replicas}")
    time.sleep(report.wait_s(1))  # polling would compete with the task

    def times() -> list[str]:
        return swarm.ask("service logs --raw scaled").split()

    eventually(lambda: len(times()) == replicas, "the task reaches its peer")
    return 1e3 * (max(map(float, times())) - began)


def measure_one(report: Report, swarm: Swarm, rounds: int) -> None:
    lab = swarm.lab
    peer = Box(lab, "w2", "peer", "net").add().address
    time_add(Box(lab, "w1", "first", "net"), peer)  # so that no round pays for joining the network
    options = "--name scaled --replicas 0 --user root --cap-add NET_RAW --constraint node.hostname==w1"
    script = f"{reach(peer)} >/dev/null && date +%s.%N && exec sleep infinity"
    sh(lab, "m1", f"swarmnet service create -d {options} --network net host sh -c '{script}'")
    ours, scaled, bridged = [], [], []
    for number in range(1, rounds + 1):
        ours.append(time_add(Box(lab, "w1", f"ours{number}", "net"), peer))
        time.sleep(report.wait_s(0.2))
        scaled.append(time_scale(swarm, number, report))
        bridged.append(time_add(Box(lab, "w1", f"bridged{number}", "bridge"), _GATEWAY))
    case, target = "from ADD until a peer answers", Target(1, of="ratio")
    report.figure(case, "ms", ours, target, peer=scaled, peer_name="scaling by one task", in_turns=True)
    report.figure(case, "ms", ours, peer=bridged, peer_name="bridge plugin", in_turns=True)


def measure_parallel(report: Report, swarm: Swarm, count: int) -> None:
    boxes = [Box(swarm.lab, "w1", f"parallel{number}", "net") for number in range(count)]
    began = time.perf_counter()
    adding = [swarm.lab.popen("w1", each.command("add"), stdout=subprocess.PIPE) for each in boxes]
    results = [each.communicate()[0] for each in adding]
    elapsed = time.perf_counter() - began
    addresses = {json.loads(each)["ips"][0]["address"] for each in results if each}
    report.figure(f"{count} parallel ADDs, failed", "calls", [count - len(addresses)], 0)
    report.figure(f"{count} parallel ADDs", "s", [elapsed])


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--parallel", type=int, default=100)
    options = parse(parser, rounds=1, parallel=2)
    with (
        reporting("cni", smoke=options.smoke) as report,
        tempfile.TemporaryDirectory() as logs,
        running(managers=1, workers=2, logs=Path(logs)) as lab,
    ):
        swarm = Swarm(lab)
        swarm.ask("network create --attachable --subnet 10.9.0.0/22 net")
        configure(lab, "net")
        hide_result_cache(lab, "w1", "w2")
        Path(f"{lab.root()}{FOLDER}/bridge.conf").write_text(json.dumps(_BRIDGE))
        measure_one(report, swarm, options.rounds)
        measure_parallel(report, swarm, options.parallel)


if __name__ == "__main__":
    main()
