"""Check the models with spin: each protocol has its properties, and each seeded fault violates one.

Arguments are switches for one other search of rotation.pml:
python -m tests.sim.rotation_model -DUNTIMED -DROTATIONS=3
"""

import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

MODEL: Final = Path(__file__).with_name("rotation.pml")
ENCRYPTING: Final = MODEL.with_name("encrypting.pml")
_TIMED: Final = "-DROTATIONS=1"
_UNTIMED: Final = "-DUNTIMED -DROTATIONS=2"
_SEARCHES: Final = {
    _TIMED: "",
    _UNTIMED: "",
    f"{_TIMED} -DRESTART_STEP": "ends_in_time",
    f"{_UNTIMED} -DACCEPT_RETIRED": "never_returns",
    f"{_UNTIMED} -DSWITCH_EARLY": "receivable",
    f"{_UNTIMED} -DFENCE": "stays_local",
    f"{_UNTIMED} -DREKEY_AT_ONCE": "spares_silent",
}
"""The switches of each search, and the property that it has to find violated."""
_ENCRYPTING_SEARCHES: Final = {
    "": "",
    "-DWITHOUT_PROBES": "receivable",
    "-DRETIRE_EARLY": "receivable",
    "-DFORGET_DOWN": "no_plaintext",
    "-DOBEY_RESTORE": "never_back",
}


def _verify(model: Path, *switches: str, optimize: str) -> tuple[str, int]:
    """Return the violated property, or an empty string, and the number of states searched."""
    with tempfile.TemporaryDirectory() as folder:
        for command in (
            ["spin", "-a", *switches, str(model)],
            ["gcc", optimize, "-w", "-DSAFETY", "-DNOREDUCE", "-DNOFAIR", "-o", "pan", "pan.c"],
            ["./pan", "-m100000", "-w22", "-n"],
        ):
            output = subprocess.run(command, cwd=folder, check=True, stdout=subprocess.PIPE, text=True).stdout
    violated = re.search(r"assertion violated (\w+)", output)
    states = re.search(r"(\S+) states, stored", output)
    complete = "errors: 0" in output and not re.search("too small|not completed|out of memory", output)
    if states is None or not (violated or complete):
        sys.exit(f"spin did not finish its search:\n{output}")
    return violated[1] if violated else "", int(float(states[1]))


def main() -> None:
    models = {MODEL: _SEARCHES, ENCRYPTING: _ENCRYPTING_SEARCHES}
    for model, searches in ({MODEL: {" ".join(sys.argv[1:]): ""}} if sys.argv[1:] else models).items():
        for switches, expected in searches.items():
            violated, states = _verify(model, *switches.split(), optimize="-O0" if expected else "-O1")
            print(f"{model.name} {switches}: violates {violated or 'nothing'} ({states} states)", flush=True)
            if violated != expected:
                sys.exit(f"expected to violate {expected or 'nothing'}")


if __name__ == "__main__":
    main()
