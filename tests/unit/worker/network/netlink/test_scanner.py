"""The order of the scanner's jobs, and waiting for them."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from threading import Event

from tests.support.timeouts import TIMEOUT_S

from swarmnet.worker.network.netlink.scanner import Scanner, Urgency


def test_urgent_jobs_run_first_and_once_and_a_failure_stops_none():
    ran, release = [], Event()
    with closing(Scanner()) as scanner:
        scanner.submit(Urgency.LOOKUP, partial(release.wait, TIMEOUT_S))
        scanner.submit(Urgency.LOOKUP, partial(open, "/no/such/file"))
        for urgency in reversed(Urgency):
            job = partial(ran.append, urgency)
            scanner.submit(urgency, job)
            scanner.submit(urgency, job)
        waiters = [scanner.drained(), scanner.drained()]
        release.set()
        for each in waiters:
            each.result(TIMEOUT_S)
    assert ran == list(Urgency)


def test_waiting_for_urgent_jobs_does_not_include_the_others():
    go, release = Event(), Event()
    with closing(Scanner()) as scanner:
        scanner.submit(Urgency.POLICY, partial(go.wait, TIMEOUT_S))
        scanner.submit(Urgency.TRAFFIC, release.wait)
        urgent, everything = scanner.drained(Urgency.POLICY), scanner.drained()
        try:
            assert not urgent.done()
            go.set()
            urgent.result(TIMEOUT_S)
            assert not everything.done()
        finally:
            release.set()


def test_waiting_includes_what_earlier_jobs_submit_but_no_later_job():
    go, release, ran = Event(), Event(), []
    with closing(Scanner()) as scanner:
        walk = partial(ran.append, "walk")
        scanner.submit(Urgency.LOOKUP, partial(go.wait, TIMEOUT_S))
        scanner.submit(Urgency.LOOKUP, partial(scanner.submit, Urgency.TRAFFIC, walk))
        earlier = scanner.drained(Urgency.TRAFFIC)
        earlier.add_done_callback(lambda _: ran.append("done"))
        scanner.submit(Urgency.TRAFFIC, walk)  # a later change asks for the same walk
        scanner.submit(Urgency.TRAFFIC, release.wait)
        try:
            go.set()
            earlier.result(TIMEOUT_S)
        finally:
            release.set()
    assert ran == ["walk", "done"]


def test_later_lookups_overtake_awaited_walks_but_cannot_starve_them():
    go, ran = Event(), []
    with closing(Scanner()) as scanner, ThreadPoolExecutor(1) as data_path:

        def look_up():
            ran.append("lookup")
            if len(ran) < 10:
                data_path.submit(scanner.submit, Urgency.LOOKUP, look_up).result(TIMEOUT_S)

        scanner.submit(Urgency.LOOKUP, partial(go.wait, TIMEOUT_S))
        for name in ("first", "second"):
            scanner.submit(Urgency.TRAFFIC, partial(ran.append, name))
        walks = scanner.drained(Urgency.TRAFFIC)
        scanner.submit(Urgency.LOOKUP, look_up)
        go.set()
        walks.result(TIMEOUT_S)
        scanner.close()
    assert ran[:4] == ["lookup", "first", "lookup", "second"]
