"""Stand-ins that switch a protection off, for tests of something else. The product has no such defaults."""

from contextlib import nullcontext
from pathlib import Path

from swarmnet.manager.raft.transport.trust import Trust
from swarmnet.worker.network.keys.retired_epochs import RetiredEpochs


def trust_all(certificate, established):
    return Trust.LISTED


async def admit_all(node_id, version):
    pass


def never_revoke(path):
    return nullcontext()


def ignore(*_):
    pass


class UnsavedEpochs(RetiredEpochs):
    """A record of retired epochs that lasts only as long as the object."""

    def __init__(self):
        super().__init__(Path("/nonexistent/retired-epochs.json"))

    async def _save(self):
        pass
