"""The numbers of swarmnet, in one place: what the formats give room for, and what operators can count on.

Units stand last in each name. A limit that is reached raises ResourceExhausted and changes nothing.
"""

from __future__ import annotations

from typing import Final

# Formats. An SPI is network index, node index and epoch. RFC 7348 has the VNI, RFC 4303 and 4106 have ESP.
NETWORK_INDEX_BITS: Final = 12
NODE_INDEX_BITS: Final = 16
EPOCH_BITS: Final = 4
MAX_NETWORKS: Final = (1 << NETWORK_INDEX_BITS) - 1
"""Index 0 is never given out: SPIs below 256 are reserved (RFC 4303, section 2.1)."""
MAX_NODES: Final = (1 << NODE_INDEX_BITS) - 1
FIRST_VNI: Final = 4096
EPOCH_SECRET_BYTES: Final = 32
ESP_KEY_BYTES: Final = 32
ESP_SALT_BYTES: Final = 4
ESP_ICV_BITS: Final = 128
ESP_REPLAY_WINDOW_PACKETS: Final = 1024
ESP_SOFT_LIMIT_PACKETS: Final = 1 << 32
ESP_SOFT_LIMIT_BYTES: Final = 1 << 40

# Ports.
MANAGER_PORT: Final = 2377
BOOTSTRAP_PORT: Final = 2378
RAFT_PORT: Final = 2374
METRICS_PORT: Final = 9477
"""The port of a manager's metrics, on the loopback of its host."""
WORKER_METRICS_PORT: Final = 9478
"""The port of a worker's metrics, on the loopback of its host."""
GOSSIP_PORT: Final = 7946
PLAIN_VXLAN_PORT: Final = 4789
ESP_IN_UDP_PORT: Final = 4500
"""RFC 3948; for ESP where the network between the hosts passes nothing but UDP."""
RESOLVER_ADDRESS: Final = "127.0.0.11"
"""The address at which each task asks for names, in its own namespace and at the usual port, as in docker."""
RESOLVER_PORT: Final = 61053
"""The port to which these questions are redirected. It is above the ports that the kernel gives out, and the
usual port stays free for tasks."""
ENCRYPTED_PORT_FIRST: Final = 20000
ENCRYPTED_PORT_LAST: Final = 24095
"""One UDP port per encrypted network: exactly as many as network indices; it never shows on the wire."""
PUBLISHED_PORT_FIRST: Final = 30000
PUBLISHED_PORT_LAST: Final = 32767
"""Published ports that the managers choose, as docker does."""

# Key epochs.
MAX_LIVE_EPOCHS: Final = 3
KEY_ROTATION_PERIOD_S: Final = 12 * 3600
MIN_KEY_ROTATION_PERIOD_S: Final = 60
MAX_KEY_ROTATION_PERIOD_S: Final = 30 * 24 * 3600
EPOCHS_SKIPPED: Final = 1 << 20
"""How many numbers a swarm skips when it goes on from an older state: two years of rotations at the shortest
period."""
EPOCHS_PER_MILLISECOND: Final = 16
"""No swarm makes more epochs. A swarm that goes on from an older state numbers its first epoch by the time in
these units: two swarms that go on from the same state never give one number to two keys."""
RETIRE_GRACE_S: Final = 10
"""How long an epoch is still received after the last node stopped sending with it."""
MIN_RETIRE_GRACE_S: Final = 1
MAX_RETIRE_GRACE_S: Final = 3600
SHORT_RETIRE_GRACE_S: Final = 2
"""The grace time if another rotation waits already, as after a node's removal: no packet is under way for
longer."""
ROTATION_DEADLINE_S: Final = 300
MIN_ROTATION_DEADLINE_S: Final = 10
MAX_ROTATION_DEADLINE_S: Final = 3600
WORKER_ROTATION_BURST: Final = 4
WORKER_ROTATION_INTERVAL_S: Final = 30
"""Workers can cause a burst of rotations of one scope, and then one per interval."""

# Certificates.
CERTIFICATE_LIFETIME_S: Final = 90 * 24 * 3600
MIN_CERTIFICATE_LIFETIME_S: Final = 3600
MAX_CERTIFICATE_LIFETIME_S: Final = 10 * 365 * 24 * 3600
ROOT_LIFETIME_S: Final = 20 * 365 * 24 * 3600
MIN_ROOT_LIFETIME_S: Final = 365 * 24 * 3600
"""How long the root certificate of an operator must still be valid."""
RENEW_BETWEEN: Final = (0.5, 0.8)
MAX_CLIENTS: Final = 10_000
"""Clients in the list, with those that were removed. A script that makes a certificate an hour has 2,160."""
CLOCK_SKEW_S: Final = 3600
"""How long before its issue a certificate is valid already, for hosts whose clocks are behind."""

# Managers and workers.
HEARTBEAT_PERIOD_S: Final = 5.0
MIN_HEARTBEAT_PERIOD_S: Final = 1
MAX_HEARTBEAT_PERIOD_S: Final = 60
HEARTBEATS_MISSED_DOWN: Final = 3
RECONNECT_LIMIT_S: Final = 3600.0
MIN_RECONNECT_LIMIT_S: Final = 60
MAX_RECONNECT_LIMIT_S: Final = 30 * 86400
MAX_COMMAND_BYTES: Final = 512 * 1024
"""One Raft entry; a larger change is refused before it is proposed."""
MAX_MESSAGE_BYTES: Final = 4 * 1024 * 1024
"""The largest message that managers accept from anybody."""
MAX_ANSWER_BYTES: Final = 32 * 1024 * 1024
"""The largest message that is accepted from a manager that has proved to be one: a list of 10,000 tasks is 5
MB."""
PIPELINE_CALLS: Final = 1024
"""Calls of one stream that a manager works on at once; it reads no further meanwhile."""
PIPELINE_CALL_BYTES: Final = MAX_MESSAGE_BYTES - 4096
"""The largest request in a pipeline: with what is around it, it fits into one message."""
PIPELINE_ANSWER_BYTES: Final = MAX_ANSWER_BYTES - 4096
PIPELINE_SHARED_BYTES: Final = 256 * 1024
"""Calls or answers share a message up to this size. A larger message would keep the others waiting."""
MAX_CONFIG_BYTES: Final = 500 * 1024
"""Data of one config: with its name and labels it fits into one command. docker takes 1,000 KB."""
MIN_TASK_MTU: Final = 576
"""The smallest MTU that IPv4 hosts must accept whole (RFC 791)."""
MIN_TASK_MTU_V6: Final = 1280
"""The smallest MTU of IPv6 links (RFC 8200, section 5)."""
MAX_TASK_MTU: Final = 65_000
MAX_NODE_QUERIES: Final = 8
"""How many questions a worker looks up at a time, and so how many operators may ask it at once."""
NODE_QUERY_TIMEOUT_S: Final = 8.0
EXECUTION_TIMEOUT_S: Final = 6.0
"""The time for a command inside of a task, so that its node answers in time."""
EXECUTION_BYTES: Final = 1024 * 1024
"""The limit of a command's standard output, and that of its standard error."""
MAX_EXEC_SESSIONS: Final = 32
"""Commands in a node's tasks that operators talk with at a time."""
MAX_ATTACHMENTS: Final = 1000
"""Commands and containers that one worker has on attachable networks."""
MAX_ATTACHMENT_BYTES: Final = 16 * 1024 * 1024
"""The size of those tasks together."""
CALLER_RUNNING_CALLS: Final = 16
"""Calls of one worker or read-only client that a manager works on, or holds unsent answers for."""
CALLER_OPEN_CALLS: Final = 4 * PIPELINE_CALLS
"""The same, with the calls that wait for their turn."""
CALLER_REQUEST_BYTES: Final = 2 * MAX_MESSAGE_BYTES
"""The size of that caller's open requests together."""
WORKER_STREAMS: Final = 2 * MAX_EXEC_SESSIONS
READER_STREAMS: Final = 256
"""Open streams of one worker, and of one read-only client, at one manager."""
MAX_NAME_LENGTH: Final = 63
MAX_REPLICAS: Final = 10_000
MAX_SECRET_BYTES: Final = 500 * 1024
"""Data of one secret, as docker has it."""
MAX_FILLED_BYTES: Final = 1024 * 1024
"""The limit of a secret or config that is a template, after it is filled in; also that of a service's
environment."""
MAX_PLACEHOLDERS: Final = 10_000
"""The limit for a service, its files not counted."""
UPDATE_MONITOR_S: Final = 5.0
"""How long a new task is watched: one that ends sooner has failed."""
UPDATE_PACE_S: Final = 1.0
"""How long a new task has to run before the next place is touched. Otherwise a bad image would have replaced
every task before the first failure is reported."""
TASK_HISTORY: Final = 5
MAX_TASK_HISTORY: Final = 100
RESTART_DELAY_S: Final = 5.0
STOP_GRACE_PERIOD_S: Final = 10.0
NETWORK_REMOVAL_S: Final = 150.0
"""The time that commands give the removal of a network, which waits for the last tasks on it."""
ADDRESS_POOL: Final = "10.0.0.0/8"
SUBNET_PREFIX_LENGTH: Final = 24

# Events: the oldest of a category go first. A rotation of 1,000 scopes takes about 300 kB.
KEPT_KEY_EVENTS: Final = 10_000
KEPT_REFUSALS: Final = 1_000
KEPT_NOTICES: Final = 1_000
KEPT_ACCESSES: Final = 5_000
KEPT_EXECUTIONS: Final = 1_000
KEPT_OTHER_EVENTS: Final = 5_000
KEPT_EVENT_BYTES: Final = 8 * 1024 * 1024
"""The limit for each category of events."""
EVENT_SHARES: Final = 4
"""When a category is full, the events of one worker or client keep at most one of this many equal shares."""
