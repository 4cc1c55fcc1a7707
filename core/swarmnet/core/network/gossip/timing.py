"""The tunable intervals and counts of the gossip protocol, with the reasons for their defaults."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Timing:
    probe_period_s: float = 1.0
    """The interval between probes. An idle node sends one ping and one ack per period, at any cluster size.
    """
    probe_timeout_s: float = 0.2
    """The wait for an ack before probing indirectly, and again before suspecting the member.

    A LAN answers in 1 ms, a busy host in tens of ms.
    """
    indirect_probes: int = 3
    """The number of members asked to probe indirectly, so that one bad path is not taken for a dead node."""
    suspicion_s: float = 0.3
    """The minimum suspicion timeout, before it is multiplied by max(2, log10 of the member count).

    The suspicion and its refutation each need a few rounds to spread.
    """
    suspicion_slack: float = 4.0
    """The factor by which the suspicion timeout is longer while no other member confirms the suspicion."""
    confirmations: int = 3
    """The number of confirmations that reduce the suspicion timeout to its minimum."""
    silent_pings: int = 2
    """The number of unanswered pings, one per probe_timeout_s, that confirm a suspicion locally."""
    max_awareness: int = 8
    """The highest local health score. Timeouts are multiplied by 1 + score (Lifeguard)."""
    late_s: float = 0.1
    """The lateness of a timer that shows that this node stalled.

    The timer is then postponed, so that pending datagrams are read before any member is suspected.
    """
    fanout: int = 3
    """The number of receivers per broadcast round. It is one higher above about 300 members, to save hops.

    The first round reaches every member; at 5% loss it misses one in 8,000.
    """
    busy_fanout: int = 2
    """The fanout under load: each member then receives an update twice, which costs less."""
    repeat_s: tuple[float, ...] = (0.025, 0.12)
    """The delays between retransmissions of an update. The last value applies to all later ones.

    The second round goes to random members and misses one in 20 of those that the first round missed.
    """
    burst_rounds: int = 5
    """The number of rounds sent without delay. Later rounds are spaced out, so updates share datagrams."""
    round_period_s: float = 0.15
    """The interval between broadcast rounds under load, while this node keeps up."""
    slowest_round_period_s: float = 0.5
    """The longest interval between broadcast rounds, for a node that falls behind."""
    advertise_period_s: float = 0.3
    """The least interval between a node's advertisements of the deltas that it got from their owners."""
    request_period_s: float = 0.2
    """The interval between requests to owners for rows that this node has known in a newer version."""
    sync_period_s: float = 3.0
    """The time for which digests may differ before a TCP sync repairs the difference."""
    first_sync_s: float = 0.4
    """The delay of a node's first sync after its start. Nodes that start together know little of each other.
    """
    quiet_s: float = 0.15
    """The time without membership changes after which a new node syncs to confirm its member list."""
    settled_s: float = 1.0
    """The minimum time for which a new node keeps confirming its member list, as others may start later."""
    recent_s: float = 10.0
    """The age up to which membership changes are sent to a peer whose digest differs."""
    reconnect_period_s: float = 5.0
    """The interval between attempts to contact a dead member or absent seed, which heals partitions."""
    join_retry_s: float = 0.5
    """The interval between attempts to contact seeds while no member is reachable."""
    dead_keep_s: float = 600.0
    """The time for which a dead member is remembered and retried. Absent seeds are retried forever.

    The last version of a former peer's row is kept equally long.
    """
    tombstone_keep_s: float = 120.0
    """The time for which a tombstone is kept. A peer that is further behind gets the owner's full row."""
    cleanup_period_s: float = 10.0
    """The interval between sweeps that drop expired members, tombstones and cached signatures."""
