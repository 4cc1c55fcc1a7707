"""Limits, defaults, ports and field sizes.

Each name ends with its unit. A request that exceeds a limit raises ResourceExhausted and changes nothing.
"""

from typing import Final

# Formats. An SPI consists of network index, node index and epoch. VNI: RFC 7348. ESP: RFC 4303 and 4106.
NETWORK_INDEX_BITS: Final = 12
NODE_INDEX_BITS: Final = 16
EPOCH_BITS: Final = 4
MAX_NETWORKS: Final = (1 << NETWORK_INDEX_BITS) - 1
"""Network index 0 is never assigned, because SPIs below 256 are reserved (RFC 4303, section 2.1)."""
MAX_NODES: Final = (1 << NODE_INDEX_BITS) - 1
FIRST_VNI: Final = 4096
EPOCH_SECRET_BYTES: Final = 32
ESP_KEY_BYTES: Final = 32
ESP_SALT_BYTES: Final = 4
ESP_ICV_BITS: Final = 128
ESP_REPLAY_WINDOW_PACKETS: Final = 4096
"""The kernel's maximum. Queues such as fq_codel reorder packets after they are numbered."""
ESP_SOFT_LIMIT_PACKETS: Final = 1 << 31
"""Half of the sequence numbers before the 32-bit wrap, at which a packet is lost."""
ESP_SOFT_LIMIT_BYTES: Final = 1 << 40

# Ports.
MANAGER_PORT: Final = 2377
BOOTSTRAP_PORT: Final = 2378
RAFT_PORT: Final = 2374
METRICS_PORT: Final = 9477
"""The loopback port of a manager's metrics."""
WORKER_METRICS_PORT: Final = 9478
"""The loopback port of a worker's metrics."""
GOSSIP_PORT: Final = 7946
PLAIN_VXLAN_PORT: Final = 4789
ESP_IN_UDP_PORT: Final = 4500
"""The port of UDP-encapsulated ESP (RFC 3948), for underlays that pass only UDP."""
FALLBACK_SOURCE_PORT: Final = 4499
"""The UDP source port that tells the packets of fallback SAs from an IKE daemon's at port 4500."""
MAX_LANES: Final = 16
FIRST_LANE_PORT: Final = 4480
"""The UDP source port of a network's first lane. NICs spread an aligned range best over their queues."""
RESOLVER_ADDRESS: Final = "127.0.0.11"
"""The address of the embedded DNS resolver in each task's network namespace, as in docker."""
RESOLVER_PORT: Final = 61053
"""The port to which tasks' DNS queries are redirected. It is above the ephemeral range, and leaves port 53
free for tasks.
"""
ENCRYPTED_PORT_FIRST: Final = 20000
ENCRYPTED_PORT_LAST: Final = 24095
"""End of the range of VXLAN ports, one per encrypted network. ESP hides them on the wire."""
PUBLISHED_PORT_FIRST: Final = 30000
PUBLISHED_PORT_LAST: Final = 32767
"""End of the range from which managers assign published ports, as in docker."""

# Key epochs.
MAX_LIVE_EPOCHS: Final = 3
KEY_ROTATION_PERIOD_S: Final = 12 * 3600
MIN_KEY_ROTATION_PERIOD_S: Final = 60
MAX_KEY_ROTATION_PERIOD_S: Final = 30 * 24 * 3600
EPOCHS_SKIPPED: Final = 1 << 20
"""Epoch numbers skipped when a swarm is recovered from an older state: two years of rotations at the shortest
period.
"""
EPOCHS_PER_MILLISECOND: Final = 16
"""Upper bound on the rate of new epochs. A recovered swarm numbers its first epoch by the clock in these
units, so two swarms recovered from one state never use one number for different keys.
"""
RETIRE_GRACE_S: Final = 10
"""How long an epoch's keys still decrypt packets after the last node stopped sending with them."""
MIN_RETIRE_GRACE_S: Final = 1
MAX_RETIRE_GRACE_S: Final = 3600
SHORT_RETIRE_GRACE_S: Final = 2
"""The retire grace period when another rotation is already queued, as after a node's removal. No packet is in
flight for longer.
"""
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
"""The minimum remaining validity of a root certificate that an operator supplies."""
RENEW_BETWEEN: Final = (0.5, 0.8)
MAX_CLIENTS: Final = 10_000
"""Stored clients, including removed ones. A script that creates one certificate an hour needs 2,160."""
CLOCK_SKEW_S: Final = 3600
"""How far certificates are backdated, for hosts whose clocks are behind."""

# Managers and workers.
HEARTBEAT_PERIOD_S: Final = 5.0
MIN_HEARTBEAT_PERIOD_S: Final = 1
MAX_HEARTBEAT_PERIOD_S: Final = 60
HEARTBEATS_MISSED_DOWN: Final = 3
RECONNECT_LIMIT_S: Final = 3600.0
MIN_RECONNECT_LIMIT_S: Final = 60
MAX_RECONNECT_LIMIT_S: Final = 30 * 86400
MAX_COMMAND_BYTES: Final = 512 * 1024
"""The maximum size of a Raft command. A larger change is refused before it is proposed."""
MAX_SPEC_BYTES: Final = 120 * 1024
"""The maximum size of a service's spec. One command can hold four: two in the service, and two in tasks."""
MAX_MESSAGE_BYTES: Final = 4 * 1024 * 1024
"""The largest gRPC message that a manager accepts."""
MAX_ANSWER_BYTES: Final = 32 * 1024 * 1024
"""The largest gRPC message accepted from an authenticated manager. A list of 10,000 tasks is 5 MB."""
PIPELINE_CALLS: Final = 1024
"""Concurrent calls in one pipeline stream. At this limit the manager stops reading the stream."""
PIPELINE_CALL_BYTES: Final = MAX_MESSAGE_BYTES - 4096
"""The largest request in a pipeline. With its envelope it fits into one message."""
PIPELINE_ANSWER_BYTES: Final = MAX_ANSWER_BYTES - 4096
PIPELINE_SHARED_BYTES: Final = 256 * 1024
"""Pipelined calls or responses are batched up to this size. A larger message would delay the others."""
MAX_CONFIG_BYTES: Final = 500 * 1024
"""The maximum size of a config, so that it fits one command with name and labels. docker allows 1,000 KB."""
MAX_CONDITIONS_OF_A_KIND: Final = 32
"""The number of conditions of one kind that a worker reports."""
MIN_TASK_MTU: Final = 576
"""The datagram size that every IPv4 host must accept (RFC 791)."""
MIN_TASK_MTU_V6: Final = 1280
"""The smallest MTU of IPv6 links (RFC 8200, section 5)."""
QUIC_MTU: Final = 1280
"""The smallest MTU that QUIC assumes (RFC 9000, section 14)."""
MAX_TASK_MTU: Final = 65_000
MAX_NODE_QUERIES: Final = 8
"""Queries from managers that a worker handles concurrently."""
APPLIED_WAIT_S: Final = 30.0
"""The default timeout of ConfirmApplied."""
MAX_APPLIED_WAIT_S: Final = 3600.0
POLICY_WAIT_S: Final = 5.0
"""The time in which ConfirmPolicy asks a node again: it may be reconnecting, or retrying a failed step."""
NODE_QUERY_TIMEOUT_S: Final = 8.0
DISK_WORK_TIMEOUT_S: Final = 3600.0
"""The longest wait for a live worker to measure or delete images or a volume."""
EXECUTION_TIMEOUT_S: Final = 6.0
"""The timeout of a one-shot command in a task, short enough for the node to answer the query in time."""
EXECUTION_BYTES: Final = 1024 * 1024
"""The limit for each of a one-shot command's stdout and stderr."""
MAX_EXEC_SESSIONS: Final = 32
"""Concurrent interactive exec sessions on one node."""
MAX_FORWARDED_CONNECTIONS: Final = 64
"""Concurrent connections of `port-forward` to one node."""
FORWARD_WINDOW_BYTES: Final = 1024 * 1024
"""Undelivered data in each direction of a forwarded connection. It is part of the API: see `Segment`."""
MAX_ATTACHMENTS: Final = 1000
"""Standalone commands and containers that one worker may attach to networks."""
MAX_ATTACHMENT_BYTES: Final = 16 * 1024 * 1024
"""The total stored size of one worker's attachments."""
CALLER_RUNNING_CALLS: Final = 16
"""Calls of one worker or read-only client that a manager is processing or holds unsent responses for."""
CALLER_OPEN_CALLS: Final = 4 * PIPELINE_CALLS
"""Calls of one worker or read-only client that are running or queued."""
CALLER_REQUEST_BYTES: Final = 2 * MAX_MESSAGE_BYTES
"""The total size of one worker's or read-only client's open requests."""
WORKER_STREAMS: Final = 2 * MAX_EXEC_SESSIONS + MAX_FORWARDED_CONNECTIONS
READER_STREAMS: Final = 256
"""Open streams of one worker, and of one read-only client, at one manager."""
MAX_NAME_LENGTH: Final = 63
MAX_REPLICAS: Final = 10_000
MAX_SECRET_BYTES: Final = 500 * 1024
"""The maximum size of a secret, as in docker."""
MAX_FILLED_BYTES: Final = 1024 * 1024
"""The maximum size of a templated secret or config, and of a service's environment, after expansion."""
MAX_PLACEHOLDERS: Final = 10_000
"""Template placeholders in a service spec, excluding its secrets and configs."""
UPDATE_MONITOR_S: Final = 5.0
"""How long a rolling update monitors a new task. A task that exits sooner counts as failed."""
UPDATE_PACE_S: Final = 1.0
"""How long a new task must run before a rolling update moves to the next slot. Otherwise a bad image would
replace every task before the first failure is reported.
"""
TASK_HISTORY: Final = 5
MAX_TASK_HISTORY: Final = 100
MAX_OMITTED_SERVICES: Final = 1000
NODE_DESCRIPTION_BYTES: Final = 64 * 1024
"""The largest hello, or report of capabilities, that the managers accept from a worker."""
RESTART_DELAY_S: Final = 5.0
STOP_GRACE_PERIOD_S: Final = 10.0
NETWORK_REMOVAL_TIMEOUT_S: Final = 150.0
"""The client's timeout for removing a network, which waits for the network's last tasks to stop."""
ADDRESS_POOL: Final = "10.0.0.0/8"
SUBNET_PREFIX_LENGTH: Final = 24

# Event retention by category. A rotation of 1,000 scopes takes about 300 kB.
KEPT_KEY_EVENTS: Final = 10_000
KEPT_REFUSALS: Final = 1_000
KEPT_NOTICES: Final = 1_000
KEPT_ACCESSES: Final = 5_000
KEPT_EXECUTIONS: Final = 1_000
KEPT_OTHER_EVENTS: Final = 5_000
KEPT_EVENT_BYTES: Final = 8 * 1024 * 1024
"""The size limit of each event category."""
EVENT_SHARES: Final = 4
"""When a category is full, one worker or client keeps at most 1/EVENT_SHARES of it."""
