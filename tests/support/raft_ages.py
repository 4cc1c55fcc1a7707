"""What a manager remembers of its peers' write counters."""

from swarmnet.manager.raft.engine import Engine
from swarmnet.manager.raft.member import Age


def remembers_more(engine: Engine, node_id: str, than: Age) -> bool:
    """Report whether the manager has seen a higher write counter than `than` from the peer."""
    known = engine.candidacy.age_exchange._ages.remembered.get(node_id)
    return known is not None and than.is_before(known)
