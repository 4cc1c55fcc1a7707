"""Measure the explorer's power: seed one fault at a time into a copy of HEAD, and time the first failure.

    python -m tests.explore.mutants FILE.toml [NAME...]

Each [[fault]] of the file has a `name`, the `file` in which `new` replaces `old`, and the expected `effect`.
Count a fault as found only if the printed failure shows that effect.
"""

import argparse
import json
import os
import random
import shutil
import subprocess
import sys
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).parents[2]


def seeded_source(fault: dict[str, str], root: Path) -> str:
    """Return the text of the fault's file with the fault in it. Raise ValueError if the code has changed."""
    source = (root / fault["file"]).read_text()
    if (count := source.count(fault["old"])) != 1:
        raise ValueError(f"{fault['name']}: `old` occurs {count} times in {fault['file']}; update the fault")
    return source.replace(fault["old"], fault["new"])


def install_head(copy: Path) -> Path:
    """Install a copy of HEAD, and return its interpreter."""
    shutil.rmtree(copy, ignore_errors=True)
    subprocess.run(["git", "clone", "--quiet", "--shared", _ROOT, copy], check=True)
    (copy / "out").symlink_to(_ROOT / "out")  # it has the previous release
    sync = [Path(sys.executable).with_name("uv"), "sync", "--frozen", "--quiet", "--compile-bytecode"]
    subprocess.run([*sync, f"--python={sys.executable}"], cwd=copy, check=True)
    python = copy / ".venv/bin/python"
    subprocess.run([python, "-m", "compileall", "-q", *copy.glob("*/swarmnet")], check=True)
    return python


def _hunt(fault: dict[str, str], minutes: float) -> bool:
    folder, first = _ROOT / "out/mutants" / fault["name"], random.randrange(10**8)
    python = install_head(copy := folder / "copy")
    (copy / fault["file"]).write_text(seeded_source(fault, copy))
    options = f"--first={first} --minutes={minutes} --labs=1 --shrink-minutes=0 --until-failure".split()
    began = time.monotonic()
    with (log := folder / f"{first}.txt").open("w") as out:
        argv = [python, "-m", "tests.explore.run", *options, f"--logs={folder}"]
        subprocess.run(argv, cwd=folder / "copy", stdout=out, stderr=out, check=False)
    took = round((time.monotonic() - began) / 60, 1)
    failures = [each.strip()[:300] for each in log.read_text().splitlines() if each.startswith("  FAIL ")]
    row = {"name": fault["name"], "first seed": first, "minutes": took, "effect": fault["effect"]}
    print(json.dumps(row | {"failures": failures[:4]}), flush=True)
    shutil.rmtree(folder / "copy")
    return bool(failures) and took <= minutes


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("file", type=Path)
    parser.add_argument("names", nargs="*", help="seed only these faults")
    parser.add_argument("--minutes", type=float, default=20, help="the time for each fault, in one lab")
    parser.add_argument("--labs", type=int, default=len(os.sched_getaffinity(0)), help="faults at once")
    arguments = parser.parse_args()
    try:
        faults = {e["name"]: e for e in tomllib.loads(arguments.file.read_text("utf-8-sig"))["fault"]}
    except (OSError, ValueError, KeyError) as error:
        parser.error(f"cannot read the [[fault]] tables of {arguments.file}: {error}")
    if unknown := set(arguments.names) - faults.keys():
        parser.error(
            f"{arguments.file} has no fault {', '.join(sorted(unknown))}; it has {', '.join(faults)}"
        )
    chosen = [faults[each] for each in arguments.names or faults]
    try:
        for each in chosen:
            seeded_source(each, _ROOT)
    except ValueError as error:
        parser.error(str(error))
    with ThreadPoolExecutor(arguments.labs) as pool:
        failed = sum(pool.map(lambda each: _hunt(each, arguments.minutes), chosen))
    print(f"The explorer failed in time with {failed} of {len(chosen)} faults.")


if __name__ == "__main__":
    main()
