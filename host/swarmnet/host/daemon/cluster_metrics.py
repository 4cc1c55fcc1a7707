"""The cluster's metrics that managers and store-mode workers both export, so that one alert serves both."""

from collections.abc import Iterator, Mapping

from prometheus_client.core import GaugeMetricFamily, Metric

from swarmnet.host.daemon.metrics import labelled


def cluster_metrics(
    *,
    workers: Mapping[tuple[str], int],
    conditions: Mapping[tuple[str, str, str, str], int],
    rotations_due_s: Mapping[tuple[str], float],
    waiting: Mapping[tuple[str], int],
) -> Iterator[Metric]:
    """Yield the workers by state, their conditions, and each key scope's due time and awaited nodes."""
    help_ = "Workers of the swarm, or hosts of the cluster store."
    yield labelled(GaugeMetricFamily, "swarmnet_workers", help_, ("state",), workers)
    help_ = "1 while a worker reports the condition. If blocked, `subject` from `peer` does not reach `node`."
    labels = ("node", "kind", "peer", "subject")
    yield labelled(GaugeMetricFamily, "swarmnet_node_condition", help_, labels, conditions)
    name, help_ = (
        "swarmnet_key_rotation_due_timestamp_seconds",
        "Time of the scope's next scheduled key rotation.",
    )
    yield labelled(GaugeMetricFamily, name, help_, ("scope",), rotations_due_s)
    help_ = "Nodes that a rotation waits for; in a swarm, reported by the leader only."
    yield labelled(GaugeMetricFamily, "swarmnet_key_rotation_waiting_nodes", help_, ("scope",), waiting)
