"""Run Compose applications on an encrypted store network through random steps and faults.

    make explore-store STORE=etcd MINUTES=20     a new seed
    make explore-store STORE=zk SEED=7           the steps of one seed
    make explore-store REPLAY=out/explore-store/zk-7/plan.txt

README.md in this directory lists the steps, invariants and excuses.
"""

import argparse
import json
import os
import shutil
import sys
import tempfile
import time
import traceback
from collections.abc import Iterable, Iterator
from itertools import takewhile
from pathlib import Path

from tests.faults.store import plan
from tests.faults.store.episode import Broken, Episode
from tests.faults.store.model import HOSTS, MEMBERS, Step
from tests.faults.store.probes import clock
from tests.kv.servers import KINDS
from tests.support.timeouts import TIMEOUT_S

from swarmnet.lab import Lab


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--store", choices=KINDS, default="etcd")
    parser.add_argument("--minutes", type=float, default=5, help="how long to draw steps, after the setup")
    parser.add_argument("--seed", type=int, default=int(time.time()) % 10**8)
    parser.add_argument("--replay", type=_read_plan, metavar="FILE", help="run this plan to its end")
    parser.add_argument("--limit", type=float, help="the seconds within which a step must take effect")
    parser.add_argument("--unencrypted", action="store_true", help="much faster, on the host's kernel")
    parser.add_argument("--logs", type=Path, default=Path("out/explore-store"))
    parser.add_argument("--in-lab", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


def _read_plan(file: str) -> list[Step]:
    try:
        return plan.parse(Path(file).read_text().splitlines())
    except (OSError, ValueError) as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _start_lab(arguments: argparse.Namespace) -> None:
    """Replace this process with a lab that runs it again."""
    name = "replay" if arguments.replay is not None else arguments.seed
    logs = (arguments.logs / f"{arguments.store}-{name}").absolute()
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    print(f"store {arguments.store}, seed {name}, logs in {logs}", flush=True)
    again = [*sys.argv[1:], f"--seed={arguments.seed}", "--in-lab"]
    if arguments.replay is not None:  # the file may have been among the old logs
        (file := logs / "given.txt").write_text("".join(f"{each}\n" for each in arguments.replay))
        again.append(f"--replay={file}")
    lab = [str(Path(sys.executable).with_name("swarmnet")), "lab", "run", "--managers=0", "--workers=0"]
    lab += ["--kernel=host"] * arguments.unencrypted
    lab += [f"--logs={logs}", *(f"--host={each}" for each in (*HOSTS, *MEMBERS))]
    os.execv(lab[0], [*lab, "--", sys.executable, "-m", __spec__.name, *again])


def _steps(arguments: argparse.Namespace, episode: Episode) -> Iterator[Step]:
    until = time.monotonic() + 60 * arguments.minutes
    drawn: Iterable[Step] = takewhile(lambda _: time.monotonic() < until, plan.draw(arguments.seed))
    for step in drawn if arguments.replay is None else arguments.replay:
        if not (arguments.unencrypted and {"rotate", "keys", "keeper"} & {step.verb, *step.arguments}):
            yield step
    yield from plan.endings(episode.state)


def _play(arguments: argparse.Namespace) -> int:
    lab, began = Lab.load(), time.monotonic()
    folder, limit_s = Path(tempfile.mkdtemp(dir="/run")), arguments.limit or TIMEOUT_S
    episode = Episode(lab, folder, arguments.store, limit_s, encrypted=not arguments.unencrypted)
    failed = True
    try:
        print(f"{clock(time.time())} setup", flush=True)
        episode.start()
        with (lab.logs / "plan.txt").open("w") as performed:
            for step in _steps(arguments, episode):
                print(f"{clock(time.time())} {step}", flush=True)
                print(step, file=performed, flush=True)
                episode.perform(step)
        episode.finish()
        failed = False
    except Broken as error:
        print(f"{clock(time.time())} FAIL {error}")
    except Exception:
        print(f"{clock(time.time())} FAIL {traceback.format_exc()}")
    if failed:
        (lab.logs / "state.txt").write_text(episode.describe())
        print(f"To replay it: make explore-store STORE={arguments.store} REPLAY={lab.logs}/plan.txt")
    seed = {"seed": arguments.seed} if arguments.replay is None else {}
    result = {
        "store": arguments.store,
        **seed,
        "passed": not failed,
        "seconds": round(time.monotonic() - began),
    }
    print(json.dumps(result | episode.counts()), flush=True)
    return int(failed)


def main() -> None:
    arguments = _arguments()
    if arguments.in_lab:
        os._exit(_play(arguments))  # the lab ends the servers, and the threads need no orderly end
    _start_lab(arguments)


if __name__ == "__main__":
    main()
