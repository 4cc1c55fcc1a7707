"""The worker's growth for a new egress rule, while clients of published ports fill the host's own table."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from bench.busy import tables
from bench.busy.neighbours import OUTSIDE
from bench.busy.scene import Plan, Scene, staged
from bench.report import Target

_GROWTH_MIB: Final = Target(20, of="max")
_PORTS: Final = range(8080, 8096)
"""So many, because a port's finished flows expire early beyond a burst of a sixteenth of the table."""


def _status_mib(pid: int, name: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{name}:")[2].split()[0]) / 1024


def _fill_table(scene: Scene) -> None:
    address, count = scene.lab.host("w1").address, scene.plan.traffic.entries // len(_PORTS)
    ports = " ".join(f"--publish mode=host,published={port},target=80" for port in _PORTS)
    scene.create("web", f"--network front --endpoint-mode dnsrr {ports}", "/mnt/connections serve 80")
    scene.wait_for_answer(address, _PORTS[-1])
    clients = (f"{address} {port} {count} 0 198.18.{at + 1}.1" for at, port in enumerate(_PORTS))
    with ThreadPoolExecutor(len(_PORTS)) as pool:
        list(pool.map(scene.connect, clients))


def measure_egress_rule(plan: Plan) -> None:
    growth, entries = [], []
    with staged(plan, "rule") as scene:
        scene.lab.popen(OUTSIDE, [str(scene.folder / "connections"), "serve", "80"])
        scene.swarmnet("network create front")
        scene.create("ruled", "--network net --allow-to 198.18.0.1:80", "sleep infinity")
        (sandbox,), worker = scene.sandboxes("ruled"), scene.daemon_pid("w1")
        _fill_table(scene)
        for number in range(plan.size(3, 1)):
            address, before = f"198.18.0.{number + 2}", _status_mib(worker, "VmRSS")
            Path(f"/proc/{worker}/clear_refs").write_text("5")  # resets the peak
            scene.swarmnet(f"service update -q --allow-to-add {address}:80 ruled")
            scene.wait_for_answer(address, 80, sandbox)
            scene.wait_until_quiet(worker)
            growth.append(_status_mib(worker, "VmHWM") - before)
            entries.append(tables.count_own_entries(scene.lab, "w1"))
    case = "worker's growth for one new egress rule"
    plan.report.figure(case, "MiB", growth, _GROWTH_MIB, extra=plan.check_busy(case, min(entries)))
