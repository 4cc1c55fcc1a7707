"""Test a whole swarm against a model of its manual, with random operator actions and faults.

    make explore MINUTES=60                         new seeds
    make explore-docker MINUTES=30                  new seeds, with a Docker engine
    make explore SEED=7                             one seed
    make explore REPLAY=out/explore/7/shortest.txt  a plan, which may be written by hand

Each seed is an episode in a new lab. Odd seeds have one manager with its own worker, even seeds have three.
Every third has ESP, in user-mode-linux if necessary, and every third of those a worker behind a home router.
Four in five have busy hosts. README.md in this directory says how to read a failure.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import cache
from itertools import count
from pathlib import Path
from typing import Final

from tests.explore import plan as plans
from tests.explore.driver import releases
from tests.explore.driver.clock import Clocks
from tests.explore.driver.failure import Failure
from tests.explore.model import shares
from tests.explore.model.state import OUTSIDE, Setup
from tests.explore.plan import Plan
from tests.explore.shrink import shrink

from swarmnet.cli.lab import kernel

_ROOT: Final = Path(__file__).parents[2]
_SLOW_HEARTBEAT_S: Final = 20
_HUNG_S: Final = 3600


@dataclass(frozen=True)
class Outcome:
    performed: Plan
    failures: list[Failure]
    counts: Counter[str]


def setup_for(*, managers: int, esp: bool, wanted: kernel.Kernel = "auto") -> Setup:
    chosen = kernel.choose(wanted) if esp or kernel.missing_privilege() else "host"
    heartbeat_s = Setup.heartbeat_s if chosen == "host" else _SLOW_HEARTBEAT_S
    return Setup(managers, esp, chosen == "uml", heartbeat_s, qemu=chosen == "qemu")


@cache
def has_disks() -> bool:
    """Report whether a lab on the host's kernel can inject all disk faults, and print the reason if not."""
    swarmnet = str(Path(sys.executable).with_name("swarmnet"))
    lab = "lab run --kernel=host --managers=1 --workers=0 --no-join --host=nas --disk=nas --"
    argv = [swarmnet, *lab.split(), swarmnet, "lab", "disk", "nas", "protect"]  # it needs the newest kernel
    done = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        print(f"no seed has disk faults: {done.stderr.strip()}", flush=True)
    return not done.returncode


def prepare_lab(setup: Setup, folder: Path) -> list[str]:
    """Return the command that starts the lab, which logs to `folder`."""
    variables = Clocks.build(folder / "clocks", setup.hosts).environment() if setup.soak else {}
    variables["PYTHONFAULTHANDLER"] = "1"  # a crash in a C library would leave nothing in the log
    lab = ["env", *map("=".join, variables.items()), str(Path(sys.executable).with_name("swarmnet"))]
    lab += ["lab", "run", f"--host={OUTSIDE}", f"--logs={folder}"]
    lab += [
        f"--kernel={'uml' if setup.emulated else 'qemu' if setup.qemu else 'host'}",
        f"--managers={setup.managers}",
    ]
    lab += ["--layout=home-router"] * setup.router
    lab += [f"--disk={each}" for each in setup.hosts] * setup.disks
    if setup.previous:
        releases.install(folder)
        lab.append("--no-join")
    is_small = setup.managers == 1
    return [*lab, f"--workers={setup.worker_count - is_small}", *["--with-worker"] * is_small]


def play(plan: Plan, folder: Path, until: float = float("inf")) -> Outcome:
    """Run an episode in a new lab. `folder` gets its plan, its log and the daemons' logs."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    (folder / "plan.txt").write_text(str(plan))
    lab = prepare_lab(plan.setup, folder)
    episode = [sys.executable, "-m", "tests.explore.episode", str(folder)]
    # The episode cannot tell the time itself: in qemu, its clock counts instructions.
    alarm = threading.Timer(
        min(until - time.time(), threading.TIMEOUT_MAX / 2), (folder / "time-is-over").touch
    )
    alarm.daemon = True
    alarm.start()
    began = time.monotonic()
    with (log := folder / "episode.txt").open("w") as out:
        argv = ["timeout", str(_HUNG_S * (10 if plan.setup.qemu else 1)), *lab, "--", *episode]
        subprocess.run(argv, cwd=_ROOT, stdin=subprocess.DEVNULL, stdout=out, stderr=out, check=False)
    alarm.cancel()
    seconds = Counter(seconds=round(time.monotonic() - began))
    if not (file := folder / "result.json").exists():
        return Outcome(plan, [Failure("episode_ends", log.read_text()[-1500:])], seconds)
    result = json.loads(file.read_text())
    performed = replace(plan, lines=tuple(result["performed"]))
    return Outcome(
        performed, [Failure(**each) for each in result["failures"]], Counter(result["counts"]) + seconds
    )


def shorten(outcome: Outcome, folder: Path, seconds: float) -> Plan:
    """Return the shortest plan found in that time which breaks the same invariant."""
    invariant, deadline = outcome.failures[0].invariant, time.monotonic() + seconds
    evidence = " ".join(each.text for each in outcome.failures if each.invariant == invariant)

    def replay(plan: Plan) -> Plan | None:
        again = play(plan, folder / "replay")
        return again.performed if any(each.invariant == invariant for each in again.failures) else None

    return shrink(outcome.performed, evidence, replay, lambda: time.monotonic() < deadline)


def _explore(name: str, plan: Plan, until: float, arguments: argparse.Namespace) -> Outcome:
    folder = (arguments.logs / name).absolute()
    print(f"{name}: its steps appear in {folder}/episode.txt", flush=True)
    outcome = play(plan, folder, until)
    counts, header = outcome.counts, str(plan).partition("\n")[0]
    verdict = "failed" if outcome.failures else "passed"
    lines = [f"{name}: {header}: {counts['steps']} steps in {counts['seconds']} s, {verdict}"]
    print(
        *lines, *(f"  FAIL {each.invariant}: {each.text}" for each in outcome.failures), sep="\n", flush=True
    )
    if outcome.failures:
        shortest = shorten(outcome, folder, 0 if arguments.replay else arguments.shrink_minutes * 60)
        (file := folder / "shortest.txt").write_text(str(shortest))
        print(
            f"{name} fails with this plan. To replay it: make explore REPLAY={file}\n{shortest}", flush=True
        )
    return outcome


def _plans(arguments: argparse.Namespace) -> Iterator[tuple[str, Plan]]:
    if arguments.replay:
        yield "replay", arguments.replay
        return
    for seed in arguments.seed or count(arguments.first):
        esp = {"all": True, "none": False, "some": seed % 3 == 0}[arguments.esp]
        setup = setup_for(managers=1 if seed % 2 else 3, esp=esp and not arguments.engine)
        setup = replace(setup, engine=arguments.engine, live_restore=arguments.engine and seed % 3 == 0)
        setup = replace(setup, router=setup.esp and seed // 3 % 3 == 0, unable=seed % 7 == 0)
        setup = replace(setup, previous=seed % 11 == 0 and not (setup.engine or setup.unable or setup.router))
        is_plain = not (setup.emulated or setup.qemu or setup.engine or setup.previous)
        setup = replace(setup, disks=is_plain and has_disks())
        setup = replace(setup, busy=plans.draw_busy(seed, setup))
        is_short = setup.esp and setup.slowness > 1 and arguments.esp == "some"  # it would take all the time
        yield str(seed), plans.draw(seed, setup, arguments.rounds // 4 + 1 if is_short else arguments.rounds)


def _read_plan(file: str) -> Plan:
    try:
        plan = Plan.parse(Path(file).read_text(encoding="utf-8-sig"))
        plan.validate()
    except (OSError, ValueError) as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return plan


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=10, help="how long to try new seeds")
    parser.add_argument("--first", type=int, default=int(time.time()) % 10**8, help="the first new seed")
    parser.add_argument("--seed", type=int, nargs="+", help="run only these seeds, to their end")
    parser.add_argument("--replay", type=_read_plan, metavar="FILE", help="run this plan")
    parser.add_argument("--rounds", type=int, default=12, help="the rounds of each seed")
    parser.add_argument("--esp", choices=("some", "all", "none"), default="some", help="the seeds with ESP")
    parser.add_argument("--engine", action="store_true", help="give w1 a Docker engine, and omit ESP")
    parser.add_argument("--labs", type=int, default=len(os.sched_getaffinity(0)), help="labs at once")
    parser.add_argument("--shrink-minutes", type=float, default=5, help="how long to shorten a failing plan")
    parser.add_argument("--until-failure", action="store_true", help="start no seed after a failure")
    parser.add_argument("--logs", type=Path, default=Path("out/explore"))
    return parser.parse_args()


def main() -> int:
    arguments = _arguments()
    until = float("inf") if arguments.seed or arguments.replay else time.time() + arguments.minutes * 60
    queue, lock, outcomes = _plans(arguments), threading.Lock(), []

    def work(_lab: int) -> None:
        while time.time() < until and not (arguments.until_failure and any(e.failures for e in outcomes)):
            with lock:
                if (episode := next(queue, None)) is None:
                    return
            outcomes.append(_explore(*episode, until, arguments))

    with ThreadPoolExecutor(arguments.labs) as pool:
        list(pool.map(work, range(arguments.labs)))
    totals = sum((each.counts for each in outcomes), Counter())
    print(shares.summary(totals))
    totals = Counter({name: each for name, each in totals.items() if not name.startswith(shares.EXCUSED)})
    failed = sum(bool(each.failures) for each in outcomes)
    rate = round(60 * totals["steps"] / max(totals["seconds"], 1), 1)
    print(
        json.dumps({"episodes": len(outcomes), "failed": failed, **totals, "steps per minute and lab": rate})
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
