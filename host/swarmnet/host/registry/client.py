"""A blocking, read-only client of OCI registries (https://github.com/opencontainers/distribution-spec)."""

import hashlib
import io
import json
import os
import random
import re
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import BinaryIO, Final, TypeVar

from swarmnet.core.errors import SwarmnetError
from swarmnet.core.orchestrator.registries import MANIFEST_TYPES, repository_and_reference
from swarmnet.host.registry import settings
from swarmnet.host.registry.endpoint import Endpoint, chunks
from swarmnet.host.registry.failures import Denied, Temporary
from swarmnet.host.system import disk

T = TypeVar("T")

_ACCEPT: Final = {"Accept": ", ".join(MANIFEST_TYPES)}
_DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}")
_MAX_DOCUMENT_BYTES: Final = 4 << 20
_MAX_PLATFORMS: Final = 64
_SILENCE_S: Final = 30.0
"""The time without data after which a request fails."""


@dataclass(frozen=True, slots=True)
class Patience:
    """The pauses between attempts, the longest Retry-After to wait for, and the time until a silent mirror
    gives way to the next.
    """

    pauses_s: tuple[float, ...]
    max_wait_s: float
    mirror_silence_s: float = _SILENCE_S


_PULL: Final = Patience((0.5, 1, 2, 4), 60)
_LOOKUP: Final = Patience((0.25,), 3, 3)


class Repository:
    """The repository of `image`. `credentials` has the fields of the API's RegistryAuth that are set.

    Methods raise ValueError if the registry refuses or sends wrong data, and its subclass Temporary if it
    stays unavailable. The error's cause is Denied if any server refused the credentials. Methods may be
    called from several threads, but not from an event loop.
    """

    def __init__(self, image: str, credentials: Mapping[str, str], patience: Patience) -> None:
        path, self.reference = repository_and_reference(image)
        self._patience = patience
        sources = settings.sources_of(image)
        silences_s = [patience.mirror_silence_s] * (len(sources) - 1) + [_SILENCE_S]
        self._endpoints = [
            Endpoint(server, prefix + path, credentials, silence_s)
            for (server, prefix), silence_s in zip(sources, silences_s, strict=True)
        ]

    def digest(self) -> str:
        """Return the digest of the image's tag. Docker Hub does not count HEAD against its rate limit."""
        if ":" in self.reference:
            return self.reference
        return self._retry(lambda endpoint: _digest(endpoint, self.reference))

    def manifest(self, reference: str) -> tuple[str, bytes]:
        """Return the digest and the content of the manifest or index with a tag or digest."""
        return self._retry(lambda endpoint: _manifest(endpoint, reference))

    def platforms(self, digest: str) -> list[str]:
        """Return an image's platforms, such as linux/amd64, or none if it does not state them all."""
        top = json.loads(self.manifest(digest)[1])
        if "manifests" in top:
            stated = [each.get("platform") or {} for each in top["manifests"]]
        else:
            config = io.BytesIO()
            self.download(top["config"]["digest"], min(top["config"]["size"], _MAX_DOCUMENT_BYTES), config)
            stated = [json.loads(config.getvalue())]
        names = {f"{each.get('os') or ''}/{each.get('architecture') or ''}" for each in stated}
        names.discard("unknown/unknown")  # attestations
        valid = all(re.fullmatch(r"\w{1,20}/\w{1,20}", each, re.ASCII) for each in names)
        return sorted(names) if valid and len(names) <= _MAX_PLATFORMS else []

    def download(
        self, digest: str, size_bytes: int, file: BinaryIO, progress: Callable[[int], None] = lambda _: None
    ) -> None:
        """Complete and verify a blob in `file`, which may hold its beginning. Wrong data is discarded.

        `progress` receives the file's size.
        """
        if not _DIGEST.fullmatch(digest):
            raise ValueError(f"digest {digest!r} is not a sha256 digest")

        def attempt(endpoint: Endpoint) -> None:
            had_bytes = file.seek(0, os.SEEK_END)
            if had_bytes < size_bytes:
                _append(endpoint, digest, size_bytes, file, progress)
            file.seek(0)
            if digest != f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}":  # type: ignore[call-overload]
                file.truncate(0)
                failure = Temporary if had_bytes else ValueError  # a crash may have damaged the beginning
                raise failure(f"the data from {endpoint.server} does not match its digest {digest}")

        self._retry(attempt, lambda: file.seek(0, os.SEEK_END))

    def _retry(self, attempt: Callable[[Endpoint], T], position: Callable[[], int] = lambda: 0) -> T:
        """Try each server in turn, pausing between rounds. A new highest `position` resets the pauses."""
        pauses, furthest = iter(self._patience.pauses_s), position()
        while True:
            errors = []
            for endpoint in self._endpoints:
                try:
                    result = attempt(endpoint)
                except ValueError as error:
                    errors.append(error)
                else:
                    self._endpoints = [endpoint, *(each for each in self._endpoints if each is not endpoint)]
                    return result
            message = "; ".join(map(str, errors))
            asked_s = [each.retry_after_s for each in errors if isinstance(each, Temporary)]
            denial = next((each for each in errors if isinstance(each, Denied)), None)
            if not asked_s:
                raise ValueError(message) from denial
            if position() > furthest:
                pauses, furthest = iter((0.0, *self._patience.pauses_s)), position()
            if (pause_s := next(pauses, None)) is None or min(asked_s) > self._patience.max_wait_s:
                raise Temporary(message, min(asked_s)) from denial
            time.sleep(min(asked_s) + pause_s * random.SystemRandom().uniform(0.75, 1.25))


def _digest(endpoint: Endpoint, tag: str) -> str:
    with endpoint.request("HEAD", f"manifests/{tag}", _ACCEPT) as response:
        digest = response.headers.get("Docker-Content-Digest", "")
        is_schema_1 = "distribution.manifest.v1" in response.headers.get("Content-Type", "")
        if response.status_code == HTTPStatus.OK and _DIGEST.fullmatch(digest) and not is_schema_1:
            return digest
        if not response.ok and "Retry-After" in response.headers:
            raise endpoint.refusal(response, tag)
    return _manifest(endpoint, tag)[0]  # the header is optional, and only a body has a refusal's reason


def _manifest(endpoint: Endpoint, reference: str) -> tuple[str, bytes]:
    with endpoint.request("GET", f"manifests/{reference}", _ACCEPT) as response:
        if response.status_code != HTTPStatus.OK:
            raise endpoint.refusal(response, reference)
        content = b"".join(chunks(response, _MAX_DOCUMENT_BYTES))
    digest = f"sha256:{hashlib.sha256(content).hexdigest()}"
    if ":" in reference and reference != digest:
        raise ValueError(f"the data from {endpoint.server} does not match its digest {reference}")
    if not content.lstrip().startswith(b"{") or json.loads(content).get("schemaVersion") != 2:
        raise ValueError(f"{endpoint.server} sent neither an OCI manifest nor one of docker's schema 2")
    return digest, content


def _append(
    endpoint: Endpoint, digest: str, size_bytes: int, file: BinaryIO, progress: Callable[[int], None]
) -> None:
    """Download a blob from the file's position on, or from its start if the server does not resume."""
    start = file.tell()
    wanted = {"Range": f"bytes={start}-"} if start else {}
    with endpoint.request("GET", f"blobs/{digest}", wanted) as response:
        status = response.status_code
        bad_range = start and status == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE
        if status not in (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT) and not bad_range:
            raise endpoint.refusal(response, digest)
        if not response.headers.get("Content-Range", "").startswith(f"bytes {start}-"):
            file.truncate(file.seek(0))
            if status != HTTPStatus.OK:
                raise Temporary(f"{endpoint.server} cannot resume the download of {digest}")
        for chunk in chunks(response, size_bytes - file.tell()):
            file.write(chunk)
            progress(file.tell())
    if file.tell() < size_bytes:
        raise Temporary(f"{endpoint.server} sent only {file.tell()} of the {size_bytes} bytes of {digest}")


def serve(job: Callable[[Repository], None], patience: Patience = _PULL) -> None:
    """Run `job` as a subprocess of `jobs.run`. On failure, exit with the reason as the last line.

    With the status EX_TEMPFAIL, that line starts with the seconds that the registry asks to wait. An earlier
    line `denied` says that the credentials were refused.
    """
    image, credentials = json.load(sys.stdin)
    try:
        job(Repository(image, credentials, patience))
    except Temporary as error:
        _report_denial(error)
        say(f"{error.retry_after_s} {' '.join(str(error).split())}")
        sys.exit(os.EX_TEMPFAIL)
    except (OSError, ValueError, SwarmnetError) as error:
        _report_denial(error)
        disk.exit_with(error)
    except (KeyError, TypeError, AttributeError, RecursionError, MemoryError) as error:
        sys.exit(f"the registry's response is malformed: {error!r}")


def _report_denial(error: Exception) -> None:
    if isinstance(error.__cause__, Denied):
        say("denied")


def say(line: str) -> None:
    """Send a line to `jobs.run`."""
    os.write(1, f"{line}\n".encode())


def _look_up(repository: Repository) -> None:
    """Print the digest. Unless it is among the arguments, print it again with its platforms."""
    say(f"found {(digest := repository.digest())}")
    if digest not in sys.argv[1:]:
        say(" ".join(["found", digest, *repository.platforms(digest)]))


if __name__ == "__main__":
    say("started")  # the lookup's time limit begins here
    serve(_look_up, _LOOKUP)
