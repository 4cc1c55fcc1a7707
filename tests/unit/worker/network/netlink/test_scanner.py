"""The order of the scanner's jobs, and waiting for them."""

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
