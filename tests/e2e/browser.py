"""Debian's headless Chromium, controlled through the DevTools protocol over a pipe."""

import base64
import json
import os
import select
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tests.support.timeouts import TIMEOUT_S

_COMMAND: Final = (
    "chromium-headless-shell",
    "--no-sandbox",
    "--disable-gpu",
    "--hide-scrollbars",
    "--remote-debugging-pipe",
)
_KEY_CODES: Final = {"Enter": 13, "Tab": 9}
_WAIT_FOR: Final = """new Promise(done => {
  const look = () => { const found = (%s); if (found) { observer.disconnect(); done(found); } };
  const observer = new MutationObserver(look);
  observer.observe(document, {subtree: true, childList: true, attributes: true, characterData: true});
  look();
})"""


class Page:
    """A browser page. `errors` collects its errors and warnings, including security policy violations."""

    def __init__(self, commands: int, answers: int) -> None:
        """Open a blank page. `commands` and `answers` are the file descriptors of the DevTools pipe."""
        self._commands, self._answers = commands, answers
        self._read = b""
        self._number = 0
        self._session: dict[str, str] = {}
        self.errors: list[str] = []
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        attached = self.call("Target.attachToTarget", targetId=target, flatten=True)
        self._session = {"sessionId": attached["sessionId"]}
        self.call("Runtime.enable")
        self.call("Log.enable")

    def call(self, method: str, **params: Any) -> Any:
        self._number += 1
        message = {"id": self._number, "method": method, "params": params, **self._session}
        os.write(self._commands, json.dumps(message).encode() + b"\0")
        while (answer := self._next_message(method)).get("id") != self._number:
            if answer.get("method") in ("Log.entryAdded", "Runtime.exceptionThrown"):
                self.errors.append(json.dumps(answer["params"]))
        assert "error" not in answer, answer
        return answer["result"]

    def _next_message(self, what: str) -> Any:
        until = time.monotonic() + TIMEOUT_S
        while b"\0" not in self._read:
            ready, _, _ = select.select([self._answers], [], [], max(0, until - time.monotonic()))
            assert ready, f"no answer within {TIMEOUT_S:.0f} s: {what}"
            piece = os.read(self._answers, 1 << 20)
            assert piece, "the browser exited"
            self._read += piece
        message, _, self._read = self._read.partition(b"\0")
        return json.loads(message)

    def set_viewport(self, width: int, height: int, scheme: str = "light") -> None:
        """Set the window size in pixels and the color scheme, `light` or `dark`."""
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=False,
        )
        media = {"prefers-color-scheme": scheme, "prefers-reduced-motion": "reduce"}
        features = [{"name": name, "value": value} for name, value in media.items()]
        self.call("Emulation.setEmulatedMedia", features=features)

    def open(self, url: str) -> None:
        self.call("Page.navigate", url=url)

    def open_after_reload(self, url: str) -> None:
        """Go to a URL that differs only in its fragment, and wait until the page has loaded itself again."""
        self.call("Page.enable")
        self.evaluate(f"void setTimeout(() => location.assign({json.dumps(url)}))")
        while self._next_message("a reload").get("method") != "Page.frameNavigated":
            pass

    def evaluate(self, expression: str) -> Any:
        """Evaluate a JavaScript expression and return its value, awaiting it if it is a promise."""
        answer = self.call("Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def wait_for(self, expression: str) -> Any:
        """Wait until a JavaScript expression is truthy and return its value. Check on each DOM change."""
        return self.evaluate(_WAIT_FOR % expression)

    def press(self, key: str) -> None:
        for kind in ("keyDown", "keyUp"):
            text = {"text": "\r"} if key == "Enter" and kind == "keyDown" else {}
            code = {"windowsVirtualKeyCode": _KEY_CODES[key]} if key in _KEY_CODES else {}
            self.call("Input.dispatchKeyEvent", type=kind, key=key, code=key, **text, **code)

    def screenshot(self, file: Path) -> None:
        """Save a screenshot as a PNG file."""
        file.write_bytes(base64.b64decode(self.call("Page.captureScreenshot", format="png")["data"]))


@contextmanager
def browser(profile: Path) -> Iterator[Page]:
    """Start a browser with the profile directory `profile` and yield a page in it."""
    (child_commands, commands), (answers, child_answers) = os.pipe(), os.pipe()
    redirect = f'exec "$0" "$@" 3<&{child_commands} 4>&{child_answers}'
    argv = ["bash", "-c", redirect, *_COMMAND, f"--user-data-dir={profile}"]
    with subprocess.Popen(
        argv, pass_fds=(child_commands, child_answers), stderr=subprocess.DEVNULL
    ) as process:
        os.close(child_commands)
        os.close(child_answers)
        try:
            yield Page(commands, answers)
        finally:
            process.kill()
            os.close(commands)
            os.close(answers)
