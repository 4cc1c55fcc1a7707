"""The totals and conditions that follow from the kernel's drop counters."""

from swarmnet.worker.network.firewall.quota_drops import HOLD_S, QuotaWatch


async def test_only_new_drops_are_counted_and_reported_for_a_while() -> None:
    readings, reports = [], []

    async def read():
        return readings.pop()

    watch = QuotaWatch(read, reports.append)
    for now, counter, total, reported in (
        (0, None, 0, False),
        (1, 70, 0, False),  # left by the previous worker
        (2, 75, 5, True),
        (3, 2, 7, True),  # the rule was reinstalled
        (2 + HOLD_S, 2, 7, True),
        (3 + HOLD_S, 2, 7, False),
    ):
        readings.append(counter and {("conntrack", ""): counter})
        await watch.check(now)
        assert watch.totals["conntrack"] == total
        assert [each.subject for each in reports[-1]] == ["conntrack"] * reported
