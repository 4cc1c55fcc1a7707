"""Reading the stream ledger while another process writes it."""

import subprocess
import sys
from pathlib import Path

from tests.faults.hitless.ledger import Field, Ledger

_COUNT = 3_000_000
_WRITE = f"""
import sys
from pathlib import Path
from tests.faults.hitless.ledger import Field, Ledger
ledger = Ledger(Path(sys.argv[1]))
for number in range(1, {_COUNT} + 1):
    ledger.put(Field.SENT, number)
"""


def test_counter_reads_are_never_torn(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path / "ledger")
    seen = 0
    with subprocess.Popen([sys.executable, "-c", _WRITE, str(tmp_path / "ledger")]) as writer:
        while writer.poll() is None:
            now = ledger.get(Field.SENT)
            assert now >= seen
            seen = now
    assert ledger.get(Field.SENT) == _COUNT
