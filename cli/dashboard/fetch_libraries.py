# /// script
# requires-python = ">=3.11"
# dependencies = ["packageurl-python==0.17.6"]
# ///
"""Download the dashboard's libraries, which package-lock.json pins by hash. Needs no Node.

They come from the registry in NPM_CONFIG_REGISTRY or in npm's configuration files, or else from npm's own.
"""

import hashlib
import json
import os
import re
import shutil
import sys
import tarfile
from base64 import b64encode
from contextlib import suppress
from http.client import HTTPException
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple
from urllib.parse import quote, unquote, urlsplit
from urllib.request import Request, urlopen

LOCK: Final = Path(__file__).with_name("package-lock.json")
LIBRARIES: Final = Path(__file__).parents[1] / "swarmnet/cli/dashboard/libraries"
MODULES: Final = {
    "preact": {
        "preact.js": "dist/preact.mjs",
        "hooks.js": "hooks/dist/hooks.mjs",
        "jsx-runtime.js": "jsx-runtime/dist/jsxRuntime.mjs",
    },
    "@dagrejs/dagre": {"dagre.js": "dist/dagre.esm.js"},
    "@dagrejs/graphlib": {},  # dagre's module contains it, so only its licence is needed
}
"""For each package, the files that src/index.html names, and their paths in its archive."""
_TIMEOUT_S: Final = 20
_MAX_BYTES: Final = 16 << 20


class FetchError(Exception):
    """Its text says what failed, and what to do."""


class Package(NamedTuple):
    name: str
    version: str
    integrity: str


def fetch() -> None:
    """Make LIBRARIES match the lock file. It is always either complete or absent."""
    locked = json.loads(LOCK.read_text(encoding="utf-8"))["packages"]
    packages = [
        Package(path.removeprefix("node_modules/"), each["version"], each["integrity"])
        for path, each in locked.items()
        if path and not each.get("dev")
    ]
    versions = "".join(f"{' '.join(each)}\n" for each in packages).encode()
    stamp = LIBRARIES / "versions.txt"
    try:
        if stamp.exists() and stamp.read_bytes() == versions:
            with suppress(OSError):  # the sources may be read-only
                stamp.touch()  # for make
            return
        with TemporaryDirectory(dir=LIBRARIES.parent, prefix="libraries-") as work:
            with suppress(FileNotFoundError):
                LIBRARIES.rename(Path(work, "old"))
            (new := Path(work, "new")).mkdir()
            for package in packages:
                _unpack(package, _download(package), new)
            (new / stamp.name).write_bytes(versions)
            new.rename(LIBRARIES)
    except OSError as error:
        raise FetchError(f"cannot write {LIBRARIES}: {error.strerror}. Build in a writable copy.") from None


def _download(package: Package) -> bytes:
    request = _request(package)
    failed = f"cannot download the dashboard's library {package.name} from {request.host}"
    remedy = "To use another npm registry, set NPM_CONFIG_REGISTRY to its URL."
    try:
        with urlopen(request, timeout=_TIMEOUT_S) as response:  # noqa: S310
            archive: bytes = response.read(_MAX_BYTES)
    except (OSError, HTTPException) as error:
        raise FetchError(f"{failed}: {error}. {remedy}") from None
    if f"sha512-{b64encode(hashlib.sha512(archive).digest()).decode()}" != package.integrity:
        raise FetchError(f"{failed}: its hash is not the one in {LOCK.name}. {remedy}")
    return archive


def _request(package: Package) -> Request:
    from packageurl.contrib.purl2url import get_download_url  # a build that downloads nothing may lack it

    default = urlsplit(get_download_url(f"pkg:npm/{quote(package.name)}@{package.version}"))
    registry = urlsplit(_configured_registry() or f"{default.scheme}://{default.netloc}")
    login, _, host = registry.netloc.rpartition("@")
    if registry.scheme not in ("http", "https") or not host:
        raise FetchError("npm's registry is not an HTTP URL. Correct NPM_CONFIG_REGISTRY or .npmrc.")
    request = Request(f"{registry.scheme}://{host}{registry.path.rstrip('/')}{default.path}")  # noqa: S310
    if login:
        credentials = b64encode(unquote(login).encode()).decode()
        request.add_unredirected_header("Authorization", f"Basic {credentials}")
    return request


def _configured_registry() -> str:
    for name, value in os.environ.items():
        if name.upper() == "NPM_CONFIG_REGISTRY" and value:
            return value
    for file in (os.path.expanduser("~/.npmrc"), "/etc/npmrc"):
        with suppress(OSError):
            text = Path(file).read_text(encoding="utf-8-sig", errors="replace")
            if found := re.findall(r"""(?im)^[ \t]*registry[ \t]*=[ \t]*["']?([^\s"']+)""", text):
                return os.path.expandvars(found[-1])
    return ""


def _unpack(package: Package, archive: bytes, folder: Path) -> None:
    licence = {f"{package.name.rpartition('/')[2]}-license.txt": "LICENSE"}
    with tarfile.open(fileobj=BytesIO(archive)) as files:
        for name, path in (MODULES[package.name] | licence).items():
            with files.extractfile(f"package/{path}") as member, (folder / name).open("wb") as target:
                shutil.copyfileobj(member, target)


if __name__ == "__main__":
    try:
        fetch()
    except FetchError as error:
        sys.exit(f"swarmnet: {error}")
