"""A minimal registry with one password-protected image.

It implements only what `docker pull` needs of https://distribution.github.io/distribution/spec/api/.
"""

import gzip
import json
import subprocess
import sys
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import Final

from tests.engine.engine import Start, tools

PORT: Final = 5000
IMAGE: Final = f"127.0.0.1:{PORT}/private:1"
USER: Final = "me"
PASSWORD: Final = "correct horse"
_TYPE: Final = "application/vnd.docker.distribution.manifest.v2+json"


def _digest(data: bytes) -> str:
    return f"sha256:{sha256(data).hexdigest()}"


def _contents() -> dict[str, tuple[str, bytes]]:
    """Return the media type and body of each resource, by the last segment of its URL path."""
    files = tools()
    layer = gzip.compress(files, 1)
    image_config = {"architecture": "amd64", "os": "linux", "config": {},
                 "rootfs": {"type": "layers", "diff_ids": [_digest(files)]}}  # fmt: skip
    config = json.dumps(image_config).encode()

    def part(kind: str, data: bytes) -> dict[str, object]:
        return {"mediaType": f"application/vnd.docker.{kind}", "size": len(data), "digest": _digest(data)}

    manifest = json.dumps(
        {
            "schemaVersion": 2,
            "mediaType": _TYPE,
            "config": part("container.image.v1+json", config),
            "layers": [part("image.rootfs.diff.tar.gzip", layer)],
        }
    ).encode()
    blobs = {_digest(each): ("application/octet-stream", each) for each in (config, layer)}
    return {**blobs, "1": (_TYPE, manifest), _digest(manifest): (_TYPE, manifest), "": ("text/plain", b"")}


class _Handler(BaseHTTPRequestHandler):
    contents = _contents() if __name__ == "__main__" else {}
    allowed = f"Basic {b64encode(f'{USER}:{PASSWORD}'.encode()).decode()}"

    def do_GET(self) -> None:
        authorized = self.headers.get("Authorization") == self.allowed
        kind, data = self.contents[self.path.rpartition("/")[2]] if authorized else ("text/plain", b"")
        self.send_response(200 if authorized else 401)
        if not authorized:
            self.send_header("WWW-Authenticate", 'Basic realm="private"')
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(data)))
        self.send_header("Docker-Content-Digest", _digest(data))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(data)

    def do_HEAD(self) -> None:
        self.do_GET()


@contextmanager
def running(popen: Start) -> Iterator[None]:
    """Run the registry in the network namespace in which `popen` starts processes."""
    python_path = f"PYTHONPATH={Path(__file__).parents[2]}"
    argv = ["env", python_path, sys.executable, "-m", __name__]
    with popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdin is not None
        assert process.stdout.readline() == b"ready\n"
        yield
        process.stdin.close()


if __name__ == "__main__":
    server = HTTPServer(("127.0.0.1", PORT), _Handler)
    Thread(target=server.serve_forever, daemon=True).start()
    print("ready", flush=True)
    sys.stdin.read()  # until the parent closes the pipe
