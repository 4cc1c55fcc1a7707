"""The share of the probes during rounds that an excuse kept from being judged."""

from collections import Counter
from typing import Final

from tests.explore.model.judge import Ruling

_JUDGED: Final = "probes judged during rounds"
EXCUSED: Final = "probes excused: "


def count_name(ruling: Ruling) -> str:
    return EXCUSED + ruling.excuses[0].row.name if ruling.excuses else _JUDGED


def summary(counts: Counter[str]) -> str:
    excused = {name.removeprefix(EXCUSED): n for name, n in counts.most_common() if name.startswith(EXCUSED)}
    total = counts[_JUDGED] + sum(excused.values())
    head = f"Not judged: {sum(excused.values()) / max(total, 1):.1%} of {total} probes during rounds"
    return "\n".join([head, *(f"  {count / total:6.1%}  {name}" for name, count in excused.items())])
