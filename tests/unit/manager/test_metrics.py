"""The daemons' Prometheus metrics, and their use by the rules and dashboard in monitoring/."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from tests.unit.metric_readings import families, manager_reading, store_reading, worker_reading

from swarmnet.core.errors import InvalidArgument
from swarmnet.host.daemon.metrics import _respond, parse_loopback_address
from swarmnet.manager import metrics as of_manager
from swarmnet.manager.lag import LoopLag
from swarmnet.worker.common import metrics as of_worker

ROOT = Path(__file__).parents[3]
MONITORING = ROOT / "monitoring"
PROMTOOL = Path(sys.executable).with_name("promtool")


def samples(reading: Any) -> dict[str, float]:
    return {f"{s.name}{s.labels or ''}": s.value for family in families(reading) for s in family.samples}


def test_manager_exports_swarm_metrics() -> None:
    values = samples(manager_reading())
    assert values["swarmnet_workers{'state': 'down'}"] == 1
    assert values["swarmnet_tasks{'state': 'running'}"] == 1
    assert values["swarmnet_key_rotation_due_timestamp_seconds{'scope': 'gossip'}"] == 9
    assert values["swarmnet_key_rotation_waiting_nodes{'scope': 'gossip'}"] == 1
    assert values["swarmnet_certificate_expiry_timestamp_seconds{'node': 'w1'}"] == 7
    assert values["swarmnet_service_problem{'service': 'web', 'state': 'starting'}"] == 1
    assert values["swarmnet_refused_calls_total{'reason': 'bad_token'}"] == 3


def test_reading_is_a_snapshot_of_the_lag() -> None:
    """Another thread renders the reading, so it must share nothing that the event loop changes."""
    lag = LoopLag(clock=lambda: 1.0)
    reading = of_manager.Reading(lag=lag)
    lag.note(1.0, 0.7, 0.7)
    assert samples(reading)["swarmnet_event_loop_lag_max_seconds"] == 0
    assert samples(of_manager.Reading(lag=lag))["swarmnet_event_loop_lag_max_seconds"] == 0.7


def test_worker_exports_tunnel_and_guard_metrics() -> None:
    values = samples(worker_reading())
    assert values["swarmnet_tunnel_epoch{'network': 'net', 'peer': 'w2'}"] == 2
    assert values["swarmnet_tunnel_received_packets{'network': 'net', 'peer': 'w2'}"] == 10
    assert values["swarmnet_tunnel_replayed_packets{'network': 'net', 'peer': 'w2'}"] == 6
    assert values["swarmnet_plaintext_dropped_total{'direction': 'in'}"] == 21
    assert values["swarmnet_plaintext_dropped_total{'direction': 'out'}"] == 2
    assert values["swarmnet_gossip_members{'state': 'dead'}"] == 1


def test_store_mode_exports_the_hosts_metrics_and_none_that_only_a_swarm_has() -> None:
    values = samples(store_reading())
    assert values["swarmnet_worker_store_up"] == 1
    assert values["swarmnet_tunnel_epoch{'network': 'net', 'peer': 'w2'}"] == 2
    assert values["swarmnet_workers{'state': 'ready'}"] == 2
    assert values["swarmnet_key_rotation_waiting_nodes{'scope': 'blue'}"] == 1
    assert values["swarmnet_key_rotation_due_timestamp_seconds{'scope': 'blue'}"] == 9
    blocked = {"kind": "blocked", "node": "h1", "peer": "h2", "subject": "UDP port 4789"}
    assert values[f"swarmnet_node_condition{blocked}"] == 1
    assert not [name for name in values if re.search("session|certificate|gossip", name)]
    assert store_reading().not_ready_reason() == ""


def test_scrape_fails_with_503_if_the_kernel_cannot_be_read() -> None:
    def read() -> of_worker.Reading:
        raise OSError(105, "No buffer space available")

    status, _, body = _respond("/metrics", read, ROOT)
    assert status == 503
    assert b"No buffer space" in body


def test_a_worker_is_ready_with_a_swarm_and_a_manager() -> None:
    assert worker_reading().not_ready_reason() == ""
    assert of_worker.Reading().not_ready_reason() == "this worker is not part of a swarm"
    assert of_worker.Reading(error="removed").not_ready_reason() == "removed"


def known() -> set[str]:
    """Return the name of every exported sample, as queries spell it."""
    return {
        name.partition("{")[0]
        for reading in (manager_reading(), worker_reading(), store_reading())
        for name in samples(reading)
    }


def dashboard() -> list[str]:
    panels = json.loads((MONITORING / "grafana.json").read_text())["panels"]
    return [target["expr"] for panel in panels for target in panel["targets"]]


def test_rules_and_dashboard_use_only_exported_metrics() -> None:
    text = (MONITORING / "alerts.yml").read_text() + "\n".join(dashboard())
    asked = set(re.findall(r"\bswarmnet_\w+", text))
    assert len(asked) > 15
    assert asked - known() == set()


@pytest.mark.extended
def test_the_dashboards_queries_are_well_formed(tmp_path: Path) -> None:
    rules = [{"record": f"q{number}", "expr": expr} for number, expr in enumerate(dashboard())]
    (tmp_path / "rules.yml").write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    checked = subprocess.run(
        [PROMTOOL, "check", "rules", tmp_path / "rules.yml"], capture_output=True, text=True, check=False
    )
    assert checked.returncode == 0, checked.stderr


@pytest.mark.parametrize(("file", "how"), [("prometheus.yml", ()), ("agent.yml", ("--agent",))])
@pytest.mark.extended
def test_prometheus_accepts_the_config_files(file: str, how: tuple[str, ...]) -> None:
    checked = subprocess.run(
        [PROMTOOL, "check", "config", *how, MONITORING / file], capture_output=True, text=True, check=False
    )
    assert checked.returncode == 0, checked.stderr


@pytest.mark.parametrize(
    ("text", "address"),
    [("", ""), ("127.0.0.1", "127.0.0.1:9"), ("127.0.0.1:80", "127.0.0.1:80"), ("[::1]:80", "[::1]:80")],
)
def test_metrics_address_is_parsed(text: str, address: str) -> None:
    assert parse_loopback_address(text, 9) == address


@pytest.mark.parametrize("text", ["0.0.0.0:80", "192.0.2.1", "localhost", "127.0.0.1:x", "127.0.0.1:99999"])
def test_non_loopback_metrics_address_is_refused(text: str) -> None:
    with pytest.raises(InvalidArgument, match="loopback only"):
        parse_loopback_address(text, 9)
