"""All size limits of gossip: for messages, queues and caches.

An oversized message is dropped and counted. A full cache or table either refuses new items or evicts items
that can be recreated.
"""

from typing import Final

# Messages.
MAX_DATAGRAM_BYTES: Final = 1400
"""The largest datagram. It fits one packet on a 1500-byte link, with room for an outer tunnel."""
MIN_DATAGRAM_BYTES: Final = 1200
"""The smallest path MTU payload that gossip adapts to. QUIC requires the same (RFC 9000, section 14)."""
MAX_DELTA_BYTES: Final = 1100
"""The largest table delta, chosen to fit the smallest datagram. Larger changes are split."""
MAX_DECODED: Final = 1024
"""The size of the LRU caches of encoded and decoded rumors and deltas, most of which arrive repeatedly."""
MAX_SYNC_BYTES: Final = 4 * 1024 * 1024
MAX_ID_BYTES: Final = 64
MAX_META_BYTES: Final = 256
"""The size limit of a member's metadata, which is included in every rumor about the member."""
MAX_REPAIR_DATAGRAMS: Final = 8
"""The most datagrams sent in reply to one version vector. The rest waits for another vector or a sync."""
MAX_RECEIPT_MARKS: Final = 100
"""The most services that a receipt lists, so that it fits the smallest datagram. With more, none is given."""

MAX_EARLY_DATAGRAMS: Final = 64
"""The most datagrams buffered from unknown senders. Overflow drops the oldest."""
EARLY_WAIT_S: Final = 1.0
"""The time for which a datagram from an unknown sender stays buffered."""

# Members and their keys.
MAX_MEMBERS: Final = 65_535
"""The most members accepted, equal to the number of node indices."""
MAX_CHANNELS: Final = 16_384
"""The most cached ciphers, one per sender and scope. The oldest is evicted and derived again on demand."""
MAX_BOOTS: Final = 8
"""The most replay windows kept per sender, one per boot id. The least recently used is evicted."""
MAX_JUMP: Final = 1 << 42
"""The most, in ms, by which an incarnation or Lamport time may exceed the highest known one.

It exceeds any clock error (1970 is 2^41 ms ago), yet an attacker needs a million forgeries to exhaust a
counter, after which nothing could be refuted.
"""
MAX_PROBES: Final = 4096
"""The most pings that may await an ack. No more are sent at this limit."""
MAX_RELAYS: Final = 1024
"""The most pings sent for other members that may await an ack. Further requests are dropped."""

MAX_INVALID_RUMORS: Final = 64
"""The most rumors with invalid signatures that are checked per sender and Timing.cleanup_period_s.

After that, the sender's rumors that need a signature check are dropped.
"""
MAX_INVALID_DELTAS: Final = 1000
"""The most deltas with invalid signatures that are checked per sender and Timing.cleanup_period_s.

Checking this many takes 3% of a CPU. Honest members send some too, when an owner's new key is not known here
yet.
"""

# Tables, per network.
MAX_OWNERS: Final = 8192
MAX_ENTRIES: Final = 20_000
"""The most entries in a network's table, including tombstones. They all fit in one sync."""
MAX_ENTRIES_PER_OWNER: Final = 4096
SYNC_BATCH_SIZE: Final = 32
"""The number of a sync's deltas or rumors applied before yielding to other work: a few milliseconds."""
MAX_SYNC_BATCH_ENTRIES: Final = 128
"""The number of entries up to which a batch of deltas may grow in order to finish an owner's row."""
MAX_ROW_REQUESTS: Final = 8
"""The most owners that are asked for their rows per Timing.request_period_s."""
MAX_OWN_DELTAS: Final = 32
"""The number of incremental deltas after which a node broadcasts its full row instead."""
MAX_SIGNED_DELTAS_PER_OWNER: Final = 4096
"""The most signed deltas kept for another owner. An owner that observes MAX_OWN_DELTAS never has more."""
MAX_REPAIR_VERIFICATIONS: Final = 128
"""The most deferred signature checks made for one reply to a version vector. A sync delivers the rest."""
MAX_GAPS: Final = 64
"""The most out-of-order deltas kept per owner. Further ones are left to anti-entropy."""
MAX_CACHED_SIGNATURES: Final = 50_000

# Queues.
MAX_QUEUED: Final = 4096
"""The most queued broadcasts per scope. Overflow drops the oldest, and anti-entropy repairs the loss."""
MAX_DIRECT_PEERS: Final = 256
"""The most peers to which an owner sends its deltas itself, in a few ms. Larger networks relay them."""
MAX_ROUND_DATAGRAMS: Final = 8
"""The most datagram bodies in one broadcast round. The rest is sent in the next round."""
MAX_SYNCS_PER_SCOPE: Final = 4
"""The most concurrent outgoing syncs per scope. Each may carry the whole table."""

# Sockets.
MAX_BATCH_DATAGRAMS: Final = 64
"""The most datagrams read before yielding to other work."""
MAX_CONNECTIONS: Final = 32
MAX_CONNECTIONS_PER_HOST: Final = 16
"""The most sync connections from one host, so that it cannot take all slots and MAX_SYNC_BYTES for each."""
RECEIVE_BUFFER_BYTES: Final = 2 * 1024 * 1024
"""The size of the UDP socket's receive buffer: room for a burst of a thousand datagrams."""
SYNC_TIMEOUT_S: Final = 5.0
"""The timeout of a whole sync. It also limits how long an unauthenticated client can hold a connection."""
