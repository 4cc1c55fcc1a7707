"""cli/dashboard/fetch_libraries.py, in a copy of its directory and against a registry on loopback."""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import tarfile
import threading
from base64 import b64encode
from http.server import BaseHTTPRequestHandler, HTTPServer
from io import BytesIO
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "cli/dashboard/fetch_libraries.py"
FILES = {"LICENSE": b"the licence", "dist/dagre.esm.js": b"the module"}


def archive(files):
    with tarfile.open(fileobj=(packed := BytesIO()), mode="w:gz") as tar:
        for name, content in files.items():
            (member := tarfile.TarInfo(f"package/{name}")).size = len(content)
            tar.addfile(member, BytesIO(content))
    return packed.getvalue()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append((self.path, self.headers["Authorization"]))
        self.send_response(200 if self.server.archive else 404)
        self.end_headers()
        self.wfile.write(self.server.archive)


class Project:
    def __init__(self, root, registry):
        self.root, self.registry = root, registry
        self.url = f"http://127.0.0.1:{registry.server_port}/npm/"
        self.libraries = root / "swarmnet/cli/dashboard/libraries"
        self.libraries.parent.mkdir(parents=True)
        (root / "dashboard").mkdir()
        self.script = shutil.copy(SCRIPT, root / "dashboard")
        self.publish("1.0.0", FILES)

    def publish(self, version, files):
        self.registry.archive = archive(files)
        integrity = f"sha512-{b64encode(hashlib.sha512(self.registry.archive).digest()).decode()}"
        packages = {
            "": {},
            "node_modules/@dagrejs/dagre": {"version": version, "integrity": integrity},
            "node_modules/esbuild": {"dev": True},
        }
        (self.root / "dashboard/package-lock.json").write_text(json.dumps({"packages": packages}))

    def fetch(self, **variables):
        # The proxy keeps a request for the default registry on loopback.
        variables = {"HOME": str(self.root), "PATH": os.defpath, "https_proxy": self.url} | variables
        return subprocess.run(
            [sys.executable, self.script], env=variables, capture_output=True, text=True, check=False
        )


@pytest.fixture
def project(tmp_path):
    with HTTPServer(("127.0.0.1", 0), Handler) as registry:
        registry.requests = []
        threading.Thread(target=registry.serve_forever, args=(0.01,), daemon=True).start()
        yield Project(tmp_path, registry)
        registry.shutdown()


def test_each_version_is_downloaded_once(project):
    for _ in range(2):
        assert project.fetch(NPM_CONFIG_REGISTRY=project.url).returncode == 0
    assert (project.libraries / "dagre-license.txt").read_bytes() == b"the licence"

    project.publish("2.0.0", FILES | {"dist/dagre.esm.js": b"newer"})
    assert project.fetch(npm_config_registry=project.url).returncode == 0

    assert (project.libraries / "dagre.js").read_bytes() == b"newer"
    assert project.registry.requests == [
        (f"/npm/@dagrejs/dagre/-/dagre-{each}.tgz", None) for each in ("1.0.0", "2.0.0")
    ]


@pytest.mark.parametrize(
    "text", ["registry={}\n", '\ufeff  Registry = "{}"\r\n', "registry={0}old\n; registry=x\nregistry={0}"]
)
def test_npmrc_names_the_registry(project, text):
    (project.root / ".npmrc").write_bytes(text.format(project.url).encode())
    assert project.fetch().returncode == 0
    assert project.registry.requests == [("/npm/@dagrejs/dagre/-/dagre-1.0.0.tgz", None)]


@pytest.mark.parametrize(("served", "why"), [(b"", "404"), (b"another archive", "its hash is not the one")])
def test_failure_leaves_no_file_and_shows_no_password(project, served, why):
    project.registry.archive = served

    fetched = project.fetch(NPM_CONFIG_REGISTRY=project.url.replace("//", "//me:se%40cret@"))

    assert fetched.returncode == 1
    assert why in fetched.stderr
    assert "set NPM_CONFIG_REGISTRY" in fetched.stderr
    assert "cret" not in fetched.stderr
    assert project.registry.requests[0][1] == f"Basic {b64encode(b'me:se@cret').decode()}"
    assert list(project.libraries.parent.iterdir()) == []
