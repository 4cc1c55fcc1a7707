"""The share of probes that a lossy link may lose. Its excuse alone would accept a dead path too."""

from collections.abc import Iterable, Iterator
from fractions import Fraction
from math import comb
from typing import Final

from tests.explore.model.causes import Cause
from tests.explore.model.judge import Result, Ruling
from tests.explore.model.names import Lookup, has_failed

_CROSSINGS: Final = 4
"""Through the routing mesh, a request and its reply each enter and leave the host. TCP only loses less."""
_IMPLAUSIBLE: Final = 1e-6


def excess_losses(rulings: Iterable[tuple[Result, Ruling]]) -> Iterator[str]:
    """Yield each lossy link that was the only excuse of more failed probes than chance explains."""
    failures: dict[Cause, list[bool]] = {}
    for result, ruling in rulings:
        causes = {each.cause for each in ruling.excuses}
        if len(causes) == 1 and all(each.row.is_partial for each in ruling.excuses):
            is_lost = has_failed(result.reply) if isinstance(result.target, Lookup) else not result.reply
            failures.setdefault(causes.pop(), []).append(is_lost)
    for cause, outcomes in failures.items():
        share = 1 - (1 - Fraction(cause.fault.loss).limit_denominator(1000)) ** _CROSSINGS
        if _chance_of_at_least(sum(outcomes), len(outcomes), share) < _IMPLAUSIBLE:
            yield (
                f"{sum(outcomes)} of {len(outcomes)} probes failed after `{cause.line}`, "
                f"which explains at most {float(share):.0%}"
            )


def _chance_of_at_least(lost: int, sent: int, share: Fraction) -> float:
    if lost <= sent * share:
        return 1
    return float(sum(comb(sent, n) * share**n * (1 - share) ** (sent - n) for n in range(lost, sent + 1)))
