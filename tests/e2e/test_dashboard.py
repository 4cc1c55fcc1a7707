"""The dashboard in a real browser against a real swarm, with all traffic to the browser recorded."""

import os
import signal
import socket
import subprocess
import threading
from base64 import b64encode, urlsafe_b64encode
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer
from urllib.parse import urlsplit
from urllib.request import urlopen

import pytest
from tests.e2e.browser import Page, browser
from tests.e2e.cli import run_cli
from tests.e2e.dashboard_server import served
from tests.e2e.labs import SWARMNET, Swarm, run_dir
from tests.e2e.swarm_secrets import PASSPHRASE, secrets_of_state, state_in
from tests.support.timeouts import TIMEOUT_S
from tests.unit.dashboard_swarm import snapshot

from swarmnet.lab import running

SECRET_VALUE = "correct-horse-battery"
"""A value placed in a variable, an argument, a secret and a config. The dashboard must never send it."""
LINE = "<b>ready</b>"
EPOCH = "document.querySelector('tr[data-scope=gossip] .epoch')?.textContent"

ILLEGIBLE_NAMES = """[...document.querySelectorAll('.workers .node b')].filter(name =>
  name.scrollWidth > name.clientWidth || parseFloat(getComputedStyle(name).fontSize) < 12
).map(name => name.textContent)"""


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with running(managers=1, workers=2, logs=tmp_path_factory.mktemp("logs")) as lab:
        made = Swarm(lab)
        made.shorten_retire_grace()
        yield made


class RecordingProxy(ThreadingTCPServer):
    """A TCP proxy that records everything the dashboard sends to the browser."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.port = port
        self.sent: list[bytes] = []


class _Connection(BaseRequestHandler):
    server: RecordingProxy

    def handle(self) -> None:
        with socket.create_connection(("127.0.0.1", self.server.port)) as upstream:
            forwarder = threading.Thread(target=self._forward_requests, args=(upstream,), daemon=True)
            forwarder.start()
            with suppress(OSError):  # the browser may disconnect at any time
                while piece := upstream.recv(1 << 16):
                    self.server.sent.append(piece)
                    self.request.sendall(piece)

    def _forward_requests(self, upstream: socket.socket) -> None:
        with suppress(OSError):
            while piece := self.request.recv(1 << 16):
                upstream.sendall(piece)


@contextmanager
def dashboard(swarm: Swarm) -> Iterator[tuple[RecordingProxy, str]]:
    """Run `swarmnet dashboard` on m1 behind a recording proxy. Yield the proxy and the URL through it."""
    environment = os.environ | {"SWARMNET_RUN_DIR": run_dir(swarm.lab, "m1"), "SWARMNET_CONTEXT": "default"}
    argv = [SWARMNET, "dashboard", "--port", "0"]
    with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            url = urlsplit(process.stdout.readline().strip())
            assert url.port
            with RecordingProxy(url.port) as proxy:
                threading.Thread(target=proxy.serve_forever, daemon=True).start()
                yield proxy, f"http://127.0.0.1:{proxy.server_address[1]}/#{url.fragment}"
                proxy.shutdown()
            process.send_signal(signal.SIGINT)
            assert process.wait(TIMEOUT_S) == 130
        finally:
            process.kill()


def test_a_rotation_and_a_lost_node_are_seen_live_and_no_secret_is_sent(swarm: Swarm, tmp_path: Path) -> None:
    secret_file = tmp_path / "word"
    secret_file.write_text(SECRET_VALUE)
    swarm.ask("network create --driver overlay net")
    swarm.ask(f"secret create password {secret_file}")
    swarm.ask(f"config create site {secret_file}")
    script = f"echo '{LINE}'; exec sleep infinity"
    task = ("--env", f"KEY={SECRET_VALUE}", "host", "env", f"ARGUMENT={SECRET_VALUE}", "sh", "-c", script)
    create = "service create -q --name web --mode global --network net"
    assert run_cli((*create.split(), *task), run_dir=run_dir(swarm.lab, "m1"), context="default").status == 0
    with dashboard(swarm) as (proxy, url), browser(tmp_path / "profile") as page:
        page.open(url)
        page.wait_for("document.querySelector('[data-node=w2].ready')")
        check_service_is_shown(page)
        check_rotation_is_shown(swarm, page)
        check_down_node_is_shown(swarm, page)
        assert page.errors == []
    received = b"".join(proxy.sent)
    assert b"w2" in received
    leaks = [
        secret for secret in secrets(swarm, tmp_path) if any(form in received for form in encodings(secret))
    ]
    assert leaks == []


def check_service_is_shown(page: Page) -> None:
    """Search for the service, open a task's log, and check a node's resource usage."""
    page.wait_for("document.querySelector('[data-service=web] .replicas')?.textContent === '2/2'")
    page.press("/")
    page.call("Input.insertText", text="WEB")
    page.wait_for("document.querySelector('.details')?.ariaLabel === 'web'")
    page.evaluate("document.querySelector('.details .tasks button').click()")
    page.wait_for(f"document.querySelector('.log pre')?.textContent === '{LINE}'")
    page.press("Escape")
    page.wait_for("!document.querySelector('.details')")
    page.evaluate("document.querySelector('[data-node=w1]').click()")
    page.wait_for("document.querySelector('.use')?.textContent.match(/CPU.*%.*Memory.*of.*Disk.*of/)")
    page.press("Escape")


def check_rotation_is_shown(swarm: Swarm, page: Page) -> None:
    """Check that a rotation blocked by a stopped worker shows that worker's name."""
    swarm.lab.pause("w2")
    swarm.ask("key rotate --detach --network gossip")
    page.wait_for(
        "document.querySelector('[data-scope=gossip][data-phase=prepare] .stragglers')?.textContent === 'w2'"
    )
    swarm.lab.resume("w2")
    assert page.wait_for(EPOCH) == "2"


def check_down_node_is_shown(swarm: Swarm, page: Page) -> None:
    swarm.ask("swarm update --dispatcher-heartbeat 1s")
    swarm.lab.kill("w2")
    page.wait_for("document.querySelector('[data-node=w2].down')")
    red, green, blue = page.evaluate(
        "getComputedStyle(document.querySelector('[data-node=w2]')).color.match(/[0-9.]+/g).map(Number)"
    )
    assert red > 2 * max(green, blue)


def test_a_browser_on_this_machine_reaches_the_dashboard_of_a_lab(swarm: Swarm) -> None:
    dashboard = [SWARMNET, "dashboard", "--port", "0"]
    with swarm.lab.popen(
        "m1", dashboard, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            url = urlsplit(process.stdout.readline().strip())
            with urlopen(f"http://{url.netloc}/", timeout=TIMEOUT_S) as page:
                assert b"<title>swarmnet</title>" in page.read()
            assert "browser on the machine" in process.stderr.readline()
        finally:
            process.terminate()


def test_300_nodes_are_legible_and_navigable_by_keyboard(tmp_path: Path) -> None:
    with served(snapshot(300)) as (url, _), browser(tmp_path) as page:
        page.set_viewport(1440, 900, "dark")
        page.open(url)
        page.wait_for("document.querySelectorAll('.workers .node').length === 300")
        assert page.evaluate(ILLEGIBLE_NAMES) == []
        page.evaluate("document.querySelector('[data-node=w1]').focus()")
        for key in ("ArrowRight", "ArrowDown", "ArrowRight", "ArrowUp", "Enter"):
            page.press(key)
        assert page.wait_for("document.querySelector('.details')?.ariaLabel") == "w3"
        page.press("Escape")
        page.wait_for("!document.querySelector('.details')")
        page.press("/")
        page.call("Input.insertText", text="w300")
        page.wait_for("document.querySelectorAll('.workers .node:not(.dim)').length === 1")
        assert page.wait_for("document.querySelector('.details')?.ariaLabel") == "w300"
        page.press("Escape")
        page.call("Input.insertText", text="w3")
        page.press("Enter")
        assert page.wait_for("document.querySelector('.details')?.ariaLabel") == "w3"
        page.press("Escape")
        page.call("Input.insertText", text="nobody")
        page.wait_for("document.querySelector('.search output').textContent === 'no match'")
        assert page.errors == []


def secrets(swarm: Swarm, folder: Path) -> set[bytes]:
    """Return the swarm's secrets, its join tokens, and the secret value given to tasks."""
    backup, passphrase = folder / "backup", folder / "passphrase"
    passphrase.write_text(PASSPHRASE)
    swarm.ask(f"swarm backup {backup} --passphrase-file {passphrase}")
    tokens = [swarm.ask(f"swarm join-token -q {role}").strip().encode() for role in ("worker", "manager")]
    return secrets_of_state(state_in(backup)) | {*tokens, SECRET_VALUE.encode()}


def encodings(secret: bytes) -> set[bytes]:
    return {
        secret,
        secret.hex().encode(),
        b64encode(secret).rstrip(b"="),
        urlsafe_b64encode(secret).rstrip(b"="),
    }
