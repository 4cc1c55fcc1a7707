"""Seed each fault of faults.toml into a copy of HEAD, and check that the test which it names then fails.

python -m tests.mutation.seeded [NAME...]
"""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from tests.explore.mutants import install_head, seeded_source

_COPY = Path(__file__).parents[2] / "out/mutants/seeded"


def _run_test(fault, python):
    kernel = [python.with_name("swarmnet"), "lab", "kernel", "--"] if fault.get("kernel") else []
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": "1"}  # or a fault's bytecode could outlive it
    with _COPY.with_name(f"{fault['name']}.txt").open("w") as log:
        argv = [*kernel, python, "-m", "pytest", "-xq", fault["test"]]
        return subprocess.call(argv, cwd=_COPY, env=environment, stdout=log, stderr=log)


def _verdict(fault, python):
    file = _COPY / fault["file"]
    original, seeded = file.read_text(), seeded_source(fault, _COPY)
    if _run_test(fault, python):
        return "its test fails without it"
    file.write_text(seeded)
    status = _run_test(fault, python)
    file.write_text(original)
    return "caught" if status == pytest.ExitCode.TESTS_FAILED else f"not caught (status {status})"


def main(names):
    table = tomllib.loads(Path(__file__).with_name("faults.toml").read_text())
    faults = {each["name"]: each for each in table["fault"]}
    if unknown := set(names) - faults.keys():
        sys.exit(f"no fault {', '.join(sorted(unknown))}; choose from {', '.join(faults)}")
    python, verdicts = install_head(_COPY), []
    for name in names or faults:
        verdicts.append(_verdict(faults[name], python))
        print(f"{name}: {verdicts[-1]}", flush=True)
    print(f"{verdicts.count('caught')} of {len(verdicts)} caught; the tests' output is in {_COPY.parent}")
    return int(set(verdicts) != {"caught"})


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
