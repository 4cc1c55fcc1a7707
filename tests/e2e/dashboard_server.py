"""The real dashboard page and server, showing a synthetic swarm."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

from tests.unit.sample_swarm import NOW_S

from swarmnet.cli.dashboard import server
from swarmnet.cli.dashboard.gauges import History, read
from swarmnet.cli.dashboard.restarts import Restarts
from swarmnet.cli.dashboard.snapshot import Snapshot
from swarmnet.cli.dashboard.stream import Stream
from swarmnet.cli.dashboard.tail import Tail
from swarmnet.cli.dashboard.view import view
from swarmnet.core.secret import SecretBytes


def _tail(task: str) -> Tail:
    return {"lines": [f"output of {task}"], "why": ""}


@contextmanager
def served(first: Snapshot) -> Iterator[tuple[str, Callable[[Snapshot], None]]]:
    """Serve a dashboard with a frozen clock. Yield its URL, and a function that shows another snapshot."""
    stream, history = Stream(lambda _: None), History()
    history.add(NOW_S, read(first, 0))

    def show(snapshot: Snapshot) -> None:
        stream.show(view(snapshot, history.gauges(), Restarts(), NOW_S))

    show(first)
    with (
        server.Server(0, SecretBytes(b"token"), stream, _tail) as http_server,
        patch.object(server, "now_s", return_value=NOW_S),
    ):
        threading.Thread(target=http_server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{http_server.server_port}/#token", show
        http_server.shutdown()
