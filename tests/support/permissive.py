"""Stand-ins that switch a protection off, for tests of something else. The product has no such defaults."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

from swarmnet.manager.dispatcher.uplink import Link
from swarmnet.manager.orchestrator.orchestrator import Orchestrator
from swarmnet.manager.raft.transport.trust import Trust
from swarmnet.worker.network.keys.retired_epochs import RetiredEpochs


def trusting_orchestrator() -> Orchestrator:
    """Return an orchestrator that takes every stored task state as current, and asks no worker."""
    return Orchestrator(unreported=lambda service_id: (), roll_call=lambda node_ids: {})


def trust_all(certificate, established):
    return Trust.LISTED


async def admit_all(node_id, version):
    pass


def never_revoke(path):
    return nullcontext()


def ignore(*_):
    pass


async def skip(*_):
    pass


async def keep_error(address, error):
    return error


class NoProbes:
    """A prober that sends nothing, and finds no fault."""

    greetings = SimpleNamespace(heard={})
    applied = ignore

    def adjust(self, desired, *_):
        return desired

    def opening_peers(self):
        return frozenset()

    def dead_peers(self, *, encrypted):
        return frozenset()


class SoundUplink:
    """The uplink of a leader that is never cut off, because all workers count as on its host."""

    recovered = False

    def is_local(self, worker):
        return True

    def check(self, silent):
        return Link.WORKS


class UnsavedEpochs(RetiredEpochs):
    """A record of retired epochs that lasts only as long as the object."""

    def __init__(self):
        super().__init__(Path("/nonexistent/retired-epochs.json"))

    async def _save(self):
        pass
