"""A blocking, read-only client of OCI registries (https://github.com/opencontainers/distribution-spec).

oras answers authentication challenges. Its request methods are not used: they have no timeout, retry a wrong
password for two minutes, and do not return a manifest's bytes, from which the digest is computed.
"""

from __future__ import annotations

import hashlib
import json
import ssl
import sys
from collections.abc import Callable, Iterator, Mapping
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlsplit

import requests
from oras.auth import get_auth_backend
from oras.auth.utils import parse_auth_header
from requests.adapters import HTTPAdapter
from requests.utils import get_environ_proxies

from swarmnet.core.errors import SwarmnetError
from swarmnet.core.orchestrator.registries import repository_and_reference
from swarmnet.host.registry import settings

_MANIFEST_TYPES: Final = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
_MAX_MANIFEST_BYTES: Final = 4 << 20
_CHUNK_BYTES: Final = 64 << 10
_SILENCE_S: Final = 30.0
"""The time without data after which a request fails."""


class Repository:
    """The repository of `image`. `credentials` has the fields of the API's RegistryAuth that are set.

    Methods raise ValueError if the registry refuses or sends wrong data, and OSError if a connection fails.
    """

    def __init__(self, image: str, credentials: Mapping[str, str]) -> None:
        self._server = settings.server_of(image)
        self._path, self.reference = repository_and_reference(image)
        self._credentials = credentials
        self._scheme = ""
        self._headers = {"Accept": ", ".join(_MANIFEST_TYPES), "Accept-Encoding": "identity"}
        self._session = requests.Session()
        self._session.trust_env = False  # root's .netrc must not replace the service's credentials
        transport = _Transport(self._server)
        for scheme in ("http://", "https://"):
            self._session.mount(scheme, transport)

    def manifest(self, reference: str) -> tuple[str, bytes]:
        """Return the digest and the content of the manifest or index with a tag or digest."""
        content = b"".join(self._download("manifests", reference, _MAX_MANIFEST_BYTES))
        if not content.lstrip().startswith(b"{") or json.loads(content).get("schemaVersion") != 2:
            raise ValueError(f"{self._server} sent neither an OCI manifest nor one of docker's schema 2")
        return f"sha256:{hashlib.sha256(content).hexdigest()}", content

    def blob(self, digest: str, size_bytes: int) -> Iterator[bytes]:
        """Yield a blob in chunks. Its digest is verified after the last one."""
        return self._download("blobs", digest, size_bytes)

    def _download(self, kind: str, reference: str, max_bytes: int) -> Iterator[bytes]:
        hashed, received = hashlib.sha256(), 0
        with self._get(f"/v2/{self._path}/{kind}/{reference}") as response:
            if response.status_code != HTTPStatus.OK:
                raise ValueError(self._explain(response.status_code, reference))
            for chunk in response.iter_content(_CHUNK_BYTES):
                if (received := received + len(chunk)) > max_bytes:
                    raise ValueError(f"{self._server} sent more than {max_bytes} bytes for {reference}")
                hashed.update(chunk)
                yield chunk
        if ":" in reference and reference != f"sha256:{hashed.hexdigest()}":
            raise ValueError(f"the data from {self._server} does not match its digest {reference}")

    def _get(self, path: str) -> requests.Response:
        """Send a request, and repeat it with new authorization if the registry itself asks for that."""
        response = self._send(path)
        from_registry = urlsplit(response.url).netloc.lower() == self._server.lower()
        if response.status_code == HTTPStatus.UNAUTHORIZED and from_registry and self._authorize(response):
            response.close()
            return self._send(path)
        return response

    def _send(self, path: str) -> requests.Response:
        scheme = self._scheme or "https"
        try:
            response = self._session.get(
                f"{scheme}://{self._server}{path}", headers=self._headers, stream=True
            )
        except requests.ConnectionError as error:
            untrusted = isinstance(_root_cause(error), ssl.SSLCertVerificationError)
            if self._scheme or untrusted or not settings.allows_http(self._server):
                raise
            self._scheme = "http"
            return self._send(path)
        self._scheme = scheme
        return response

    def _authorize(self, refusal: requests.Response) -> bool:
        """Set the Authorization header that answers a basic or bearer challenge, and report success."""
        challenge = refusal.headers.get("WWW-Authenticate", "")
        is_bearer = challenge.lower().startswith("bearer")
        backend = get_auth_backend("token" if is_bearer else "basic", self._session)
        if is_bearer and "identity_token" in self._credentials:
            backend.set_token_auth(self._exchange_identity_token(challenge))
        elif "username" in self._credentials:
            backend.set_basic_auth(self._credentials["username"], self._credentials.get("password", ""))
        elif not is_bearer:
            return False
        self._headers, authorized = backend.authenticate_request(refusal, self._headers)
        return bool(authorized)

    def _exchange_identity_token(self, challenge: str) -> str:
        """Return an access token for the OAuth 2 refresh token that `docker login` saved, or ""."""
        asked = parse_auth_header(challenge)
        form = {
            "grant_type": "refresh_token",
            "refresh_token": self._credentials["identity_token"],
            "client_id": "swarmnet",
            "service": asked.service,
            "scope": asked.scope,
        }
        response = self._session.post(str(asked.realm), data=form, allow_redirects=False)
        return str(response.json()["access_token"]) if response.status_code == HTTPStatus.OK else ""

    def _explain(self, status: int, reference: str) -> str:
        if status == HTTPStatus.NOT_FOUND:
            return (
                f"{self._path}{'@' if ':' in reference else ':'}{reference} was not found in {self._server}"
            )
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            cause = "the credentials are wrong" if self._credentials else "it needs --with-registry-auth"
            return f"{self._server} denied access to {self._path}: it does not exist, or {cause}"
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            return f"the rate limit of {self._server} is reached: wait, or use --with-registry-auth"
        return f"{self._server} answered with HTTP status {status}"


class _Transport(HTTPAdapter):
    """The rules for all requests, including redirects and token requests: TLS, proxies and a timeout."""

    def __init__(self, server: str) -> None:
        super().__init__()
        self._server = server
        self._tls = ssl.create_default_context()
        for path in sorted(settings.certificate_folder(server).glob("*")):
            try:
                if path.suffix == ".crt":
                    self._tls.load_verify_locations(path)
                elif path.suffix == ".cert":
                    self._tls.load_cert_chain(path, path.with_suffix(".key"))
            except OSError as error:
                raise ValueError(f"cannot load the PEM certificate {path}: {error.strerror}") from None

    def build_connection_pool_key_attributes(self, request: Any, verify: Any, cert: Any = None) -> Any:
        host, pool = super().build_connection_pool_key_attributes(request, verify, cert)
        return host, {**pool, "ssl_context": self._tls}

    def cert_verify(self, conn: Any, url: Any, verify: Any, cert: Any) -> None:
        """Leave verification to the TLS context. The base class would add its own bundle of CAs."""

    def send(self, request: Any, *args: Any, **options: Any) -> requests.Response:
        url = urlsplit(request.url)
        if url.scheme == "http" and not (
            settings.allows_http(self._server) and settings.allows_http(url.netloc)
        ):
            raise ValueError(f"{self._server} refers to {url.hostname} without TLS: see {settings.INSECURE}")
        proxies = {} if settings.is_loopback(url.netloc) else get_environ_proxies(request.url)
        return super().send(request, *args, **options | {"timeout": _SILENCE_S, "proxies": proxies})


def serve(job: Callable[[Repository], None]) -> None:
    """Run `job` as a subprocess of `jobs.run`. On failure, exit with the reason as stderr's last line."""
    image, credentials = json.load(sys.stdin)
    try:
        job(Repository(image, credentials))
    except (requests.ConnectionError, requests.Timeout) as error:
        sys.exit(_explain_connection(settings.server_of(image), _root_cause(error)))
    except requests.RequestException as error:  # its text may quote a token or a signed URL
        sys.exit(f"the registry's response is incomplete or malformed ({type(error).__name__})")
    except (OSError, ValueError, SwarmnetError) as error:
        sys.exit(str(error))
    except (KeyError, TypeError, AttributeError, RecursionError, MemoryError) as error:
        sys.exit(f"the registry's response is malformed: {error!r}")


def _explain_connection(server: str, cause: BaseException) -> str:
    if isinstance(cause, ssl.SSLCertVerificationError):
        return (
            f"the certificate of {server} is not trusted ({cause.verify_message}): save a private CA as "
            f"{settings.certificate_folder(server)}/ca.crt on every node"
        )
    if isinstance(cause, ssl.SSLError):
        return f"TLS with {server} failed ({cause.reason}): if it uses HTTP, list it in {settings.INSECURE}"
    return f"cannot reach {server}: {getattr(cause, 'strerror', None) or cause}"


def _root_cause(error: BaseException) -> BaseException:
    """Return the socket or TLS error that requests and urllib3 have wrapped."""
    while type(error).__module__.startswith(("requests", "urllib3")):
        if (inner := error.__cause__ or error.__context__) is None:
            break
        error = inner
    return error


def _print_digest(repository: Repository) -> None:
    sys.stdout.write(repository.manifest(repository.reference)[0])


if __name__ == "__main__":
    print("started", flush=True)  # noqa: T201  the lookup's time limit begins with the first line
    serve(_print_digest)
