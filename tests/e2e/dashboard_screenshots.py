"""Generate the dashboard screenshots in docs/images from synthetic swarms.

Run `python -m tests.e2e.dashboard_screenshots`. It needs Debian's optipng, because flat areas and text
compress better in a PNG without filters.
"""

from __future__ import annotations

import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final
from unittest.mock import patch

from tests.e2e.browser import browser
from tests.unit.dashboard_swarm import EPOCH, crash, snapshot
from tests.unit.sample_swarm import NOW_S

from swarmnet.api.v1 import control_pb2 as control
from swarmnet.api.v1 import flows_pb2 as flows
from swarmnet.api.v1 import types_pb2 as types
from swarmnet.cli.dashboard import server
from swarmnet.cli.dashboard.gauges import MAX_SAMPLES, History, read
from swarmnet.cli.dashboard.restarts import Restarts
from swarmnet.cli.dashboard.snapshot import Snapshot
from swarmnet.cli.dashboard.stream import Stream
from swarmnet.cli.dashboard.tail import Tail
from swarmnet.cli.dashboard.view import view
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.timestamps import stamp

_IMAGES: Final = Path(__file__).parents[2] / "docs/images"
_SIZE: Final = (1440, 900)


@contextmanager
def served(of: Snapshot, history: History) -> Iterator[str]:
    """Serve a dashboard of the snapshot `of` with a frozen clock, and yield its URL."""
    stream, restarts = Stream(lambda _: None), Restarts()
    restarts.add(of.tasks)
    stream.show(view(of, history.gauges(), restarts, NOW_S))
    with (
        server.Server(0, SecretBytes(b"token"), stream, _tail) as http_server,
        patch.object(server, "now_s", return_value=NOW_S),
    ):
        threading.Thread(target=http_server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{http_server.server_port}/#token"
        http_server.shutdown()


def _tail(task: str) -> Tail:
    return {"lines": [f"{task}: GET /basket/{i} 200" for i in range(30)] + ["<b>no markup</b>"], "why": ""}


def mark_down(swarm: Snapshot, name: str) -> None:
    """Mark the worker `name` as down in the snapshot."""
    node = next(each.node for each in swarm.swarm.nodes if each.node.hostname == name)
    node.state, node.message = types.NODE_STATE_DOWN, "heartbeat failure"
    assert swarm.encryption is not None
    assert swarm.health is not None
    for kernel in swarm.encryption.nodes:
        if kernel.node_id == node.meta.id:
            kernel.Clear()
            kernel.node_id, kernel.error = node.meta.id, "it has no session with the managers"
    for health in swarm.health.nodes:
        if health.node_id == node.meta.id:
            del health.members[:]
            health.error = "it has no session with the managers"
        for seen in health.members:
            seen.state = "dead" if seen.node_id == node.meta.id else seen.state


def rotate(swarm: Snapshot, network: str, straggler: str) -> None:
    """Put `network` in mid-rotation: every node except `straggler` sends with the new key."""
    assert swarm.encryption is not None
    key = next(each for each in swarm.swarm.keys if each.name == network)
    key.scope.phase, key.scope.reason = types.ROTATION_PHASE_SWITCH, "scheduled"
    key.scope.phase_started_at.CopyFrom(stamp(NOW_S - 12))
    key.scope.epochs[0].role = types.EPOCH_ROLE_PREVIOUS
    key.scope.epochs.add(number=EPOCH + 1, role=types.EPOCH_ROLE_CURRENT)
    key.waiting_for.append(f"{straggler}-id")
    for node in swarm.encryption.nodes:
        for encryption in node.networks:
            if encryption.network_id == key.scope.meta.id:
                encryption.sending += node.node_id != f"{straggler}-id"
                for tunnel in list(encryption.tunnels):
                    encryption.tunnels.add().CopyFrom(tunnel)
                    encryption.tunnels[-1].epoch += 1


def with_flows(swarm: Snapshot) -> Snapshot:
    """Return the snapshot with a policy on its first network, three allowed flows and a denied one."""
    network, recorded = swarm.swarm.networks[0], control.ListFlowsResponse()
    network.options["policy"] = "enforce"
    for source, destination, port, verdict in (
        ("web", "api", 80, flows.VERDICT_ALLOWED),
        ("api", "cache", 6379, flows.VERDICT_ALLOWED),
        ("jobs", "api", 80, flows.VERDICT_ALLOWED),
        ("web", "cache", 6379, flows.VERDICT_DENIED),
    ):
        recorded.flows.add(
            source=source,
            destination=destination,
            protocol=types.RULE_PROTOCOL_TCP,
            port=port,
            verdict=verdict,
        )
    return replace(swarm, flows={network.meta.id: recorded})


def sample_history(swarm: Snapshot) -> History:
    """Return ten minutes of history with a burst of dropped forged packets."""
    history = History()
    forged = 0
    for i in range(MAX_SAMPLES):
        forged += (i * 7919) % 23 if 60 < i < 85 else 0
        history.add(NOW_S - 4 * (MAX_SAMPLES - i), {**read(swarm, 0), "Forged, dropped": {"": {"": forged}}})
    return history


def main() -> None:
    few, many = with_flows(snapshot(5)), snapshot(300)
    rotate(few, "payments", "w2")
    crash(few, "api", 5, "exit status 1: cannot reach db:5432")
    for name in ("w87", "w212"):
        mark_down(many, name)
    _IMAGES.mkdir(exist_ok=True)
    for of, scheme, name in ((few, "dark", "dashboard"), (many, "light", "dashboard-300")):
        with (
            tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile,
            served(of, sample_history(snapshot(3))) as url,
            browser(Path(profile)) as page,
        ):
            page.set_viewport(*_SIZE, scheme)
            page.open(url)
            page.wait_for("document.querySelector('.workers .node')")
            page.screenshot(_IMAGES / f"{name}.png")
        subprocess.run(["optipng", "-quiet", "-f0", _IMAGES / f"{name}.png"], check=True)


if __name__ == "__main__":
    main()
