"""The dashboard as people use it: a real browser, a real swarm, and every byte that passes between them."""

from __future__ import annotations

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
from tests.e2e.dashboard_pictures import served
from tests.e2e.labs import SWARMNET, Swarm, run_dir, running
from tests.e2e.secrets_of import PASSPHRASE, secrets_of_state, state_in
from tests.e2e.typed import typed
from tests.timeouts import TIMEOUT_S
from tests.unit.dashboard_swarm import snapshot

from swarmnet.cli.dashboard.gauges import History

WORD = "correct-horse-battery"
"""In an environment, an argument, a secret and a config, of which a dashboard tells nothing."""
LINE = "<b>ready</b>"
EPOCH = "document.querySelector('tr[data-scope=gossip] .epoch')?.textContent"

CUT = """[...document.querySelectorAll('.workers .node b')].filter(name =>
  name.scrollWidth > name.clientWidth || parseFloat(getComputedStyle(name).fontSize) < 12
).map(name => name.textContent)"""


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Swarm]:
    with running(tmp_path_factory.mktemp("logs"), "--managers", "1", "--workers", "2") as lab:
        made = Swarm(lab)
        made.retire_soon()
        yield made


class Wire(ThreadingTCPServer):
    """Between browser and dashboard; keeps all that the browser is sent."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.port = port
        self.sent: list[bytes] = []


class _Connection(BaseRequestHandler):
    server: Wire

    def handle(self) -> None:
        with socket.create_connection(("127.0.0.1", self.server.port)) as upstream:
            asking = threading.Thread(target=self._ask, args=(upstream,), daemon=True)
            asking.start()
            with suppress(OSError):  # a browser leaves when it likes
                while piece := upstream.recv(1 << 16):
                    self.server.sent.append(piece)
                    self.request.sendall(piece)

    def _ask(self, upstream: socket.socket) -> None:
        with suppress(OSError):
            while piece := self.request.recv(1 << 16):
                upstream.sendall(piece)


@contextmanager
def dashboard(swarm: Swarm) -> Iterator[tuple[Wire, str]]:
    """`swarmnet dashboard` on m1, and the address it prints, by way of the wire."""
    environment = os.environ | {"SWARMNET_RUN_DIR": run_dir(swarm.lab, "m1"), "SWARMNET_CONTEXT": "default"}
    argv = [SWARMNET, "dashboard", "--port", "0"]
    with subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            url = urlsplit(process.stdout.readline().strip())
            assert url.port
            with Wire(url.port) as wire:
                threading.Thread(target=wire.serve_forever, daemon=True).start()
                yield wire, f"http://127.0.0.1:{wire.server_address[1]}/#{url.fragment}"
                wire.shutdown()
            process.send_signal(signal.SIGINT)
            assert process.wait(TIMEOUT_S) == 130
        finally:
            process.kill()


def test_a_rotation_and_a_lost_node_are_seen_live_and_no_secret_is_sent(swarm: Swarm, tmp_path: Path) -> None:
    word = tmp_path / "word"
    word.write_text(WORD)
    swarm.ask("network create --driver overlay net")
    swarm.ask(f"secret create password {word}")
    swarm.ask(f"config create site {word}")
    script = f"echo '{LINE}'; exec sleep infinity"
    task = ("--env", f"KEY={WORD}", "host", "env", f"ARGUMENT={WORD}", "sh", "-c", script)
    create = "service create -q --name web --mode global --network net"
    assert typed((*create.split(), *task), run_dir=run_dir(swarm.lab, "m1"), context="default").status == 0
    with dashboard(swarm) as (wire, url), browser(tmp_path / "profile") as page:
        page.open(url)
        page.once("document.querySelector('[data-node=w2].ready')")
        see_a_service(page)
        see_a_rotation(swarm, page)
        see_a_lost_node(swarm, page)
        assert page.complaints == []
    told = b"".join(wire.sent)
    assert b"w2" in told
    leaks = [secret for secret in secrets(swarm, tmp_path) if any(form in told for form in forms(secret))]
    assert leaks == []


def see_a_service(page: Page) -> None:
    """The only one that is called so, with what a task of it wrote; and how busy its node is."""
    page.once("document.querySelector('[data-service=web] .replicas')?.textContent === '2/2'")
    page.press("/")
    page.call("Input.insertText", text="WEB")
    page.once("document.querySelector('.details')?.ariaLabel === 'web'")
    page.ask("document.querySelector('.details .tasks button').click()")
    page.once(f"document.querySelector('.log pre')?.textContent === '{LINE}'")
    page.press("Escape")
    page.once("!document.querySelector('.details')")
    page.ask("document.querySelector('[data-node=w1]').click()")
    page.once("document.querySelector('.use')?.textContent.match(/CPU.*%.*Memory.*of.*Disk.*of/)")
    page.press("Escape")


def see_a_rotation(swarm: Swarm, page: Page) -> None:
    """Kept waiting by a worker that is frozen, whose name is shown."""
    swarm.lab.kill_daemon("w2", signal.SIGSTOP)
    swarm.ask("key rotate --detach --network gossip")
    page.once(
        "document.querySelector('[data-scope=gossip][data-phase=prepare] .stragglers')?.textContent === 'w2'"
    )
    swarm.lab.kill_daemon("w2", signal.SIGCONT)
    assert page.once(EPOCH) == "2"


def see_a_lost_node(swarm: Swarm, page: Page) -> None:
    swarm.ask("swarm update --dispatcher-heartbeat 1s")
    swarm.lab.kill_daemon("w2")
    page.once("document.querySelector('[data-node=w2].down')")
    red, green, blue = page.ask(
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


def test_300_nodes_are_legible_and_gone_through_by_keyboard(tmp_path: Path) -> None:
    with served(snapshot(300), History()) as url, browser(tmp_path) as page:
        page.look(1440, 900, "dark")
        page.open(url)
        page.once("document.querySelectorAll('.workers .node').length === 300")
        assert page.ask(CUT) == []
        page.ask("document.querySelector('[data-node=w1]').focus()")
        for key in ("ArrowRight", "ArrowDown", "ArrowRight", "ArrowUp", "Enter"):
            page.press(key)
        assert page.once("document.querySelector('.details')?.ariaLabel") == "w3"
        page.press("Escape")
        page.once("!document.querySelector('.details')")
        page.press("/")
        page.call("Input.insertText", text="w300")
        page.once("document.querySelectorAll('.workers .node:not(.dim)').length === 1")
        assert page.once("document.querySelector('.details')?.ariaLabel") == "w300"
        page.press("Escape")
        page.call("Input.insertText", text="w3")
        page.press("Enter")
        assert page.once("document.querySelector('.details')?.ariaLabel") == "w3"
        page.press("Escape")
        page.call("Input.insertText", text="nobody")
        page.once("document.querySelector('.search output').textContent === 'no match'")
        assert page.complaints == []


def secrets(swarm: Swarm, folder: Path) -> set[bytes]:
    """The swarm's own, those of its operator, and those of its tasks."""
    backup, passphrase = folder / "backup", folder / "passphrase"
    passphrase.write_text(PASSPHRASE)
    swarm.ask(f"swarm backup {backup} --passphrase-file {passphrase}")
    tokens = [swarm.ask(f"swarm join-token -q {role}").strip().encode() for role in ("worker", "manager")]
    return secrets_of_state(state_in(backup)) | {*tokens, WORD.encode()}


def forms(secret: bytes) -> set[bytes]:
    return {
        secret,
        secret.hex().encode(),
        b64encode(secret).rstrip(b"="),
        urlsafe_b64encode(secret).rstrip(b"="),
    }
