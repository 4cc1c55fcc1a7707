"""`--with-registry-auth`: read credentials from DOCKER_AUTH_CONFIG, docker's config.json or its helpers.

See https://docs.docker.com/reference/cli/docker/login/.
"""

import os
import shlex
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

from swarmnet.api.v1.types_pb2 import RegistryAuth
from swarmnet.cli.commands.service import docker_config
from swarmnet.cli.output.printing import echo
from swarmnet.core.errors import FailedPrecondition
from swarmnet.core.orchestrator.registries import registry_of
from swarmnet.core.text.saved_text import saved_text

_VARIABLE: Final = "DOCKER_AUTH_CONFIG"
_IS_TOKEN: Final = "<token>"  # noqa: S105 - the username by which helpers mark an identity token
_NOT_FOUND: Final = b"credentials not found"
_HELPER_TIMEOUT_S: Final = 30.0


class Logins:
    """The user's registry credentials. Each setting that cannot be used gets one warning."""

    def __init__(self) -> None:
        folder = os.environ.get("DOCKER_CONFIG")
        self.file = (Path(folder) if folder else Path.home() / ".docker") / "config.json"
        self._warnings: set[str] = set()

    def for_image(self, image: str) -> RegistryAuth | None:
        """Return the credentials for the image's registry, or None if there are none.

        Raise FailedPrecondition if the file is unreadable or the credential helper fails.
        """
        registry = registry_of(image)
        auth = self._from_variable(registry)
        if auth is None:
            return self._from_file(registry)
        if self._has_other_login(registry, auth):
            self._warn(f"using the credentials for {registry} from {_VARIABLE}, not those in {self.file}")
        return auth

    def _has_other_login(self, registry: str, used: RegistryAuth) -> bool:
        with suppress(OSError, ValueError):  # the file is not needed
            config = docker_config.parse(saved_text(self.file.read_bytes()))
            return docker_config.stored_auth(config, registry) not in (None, used)
        return False

    def _from_variable(self, registry: str) -> RegistryAuth | None:
        """Read the variable. Like docker, only warn of its faults: CI systems set it for their own use."""
        try:
            config = docker_config.parse(saved_text(os.fsencode(os.environ.get(_VARIABLE, ""))))
            auth = self._stored_in(config, _VARIABLE, registry)
            if auth is None and docker_config.helper_for(config, registry):
                self._warn(f"ignoring the credential helper in {_VARIABLE}: name it in {self.file}")
        except ValueError as error:
            self._warn(f"ignoring {_VARIABLE}: {error}")
            return None
        return auth

    def _from_file(self, registry: str) -> RegistryAuth | None:
        try:
            config = docker_config.parse(saved_text(self.file.read_bytes()))
            if not (helper := docker_config.helper_for(config, registry)):
                return self._stored_in(config, str(self.file), registry)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise FailedPrecondition(
                f"cannot read {self.file}: {error.strerror}",
                hint="Set DOCKER_CONFIG to a directory with a readable config.json, "
                "or omit --with-registry-auth.",
            ) from None
        except ValueError as error:
            raise FailedPrecondition(
                f"cannot read {self.file}: {error}", hint="Correct the file, or omit --with-registry-auth."
            ) from None
        return _query_helper(f"docker-credential-{helper}", docker_config.server_of(registry), self.file)

    def _stored_in(self, config: docker_config.Section, source: str, registry: str) -> RegistryAuth | None:
        auth = docker_config.stored_auth(config, registry)
        if auth is None and docker_config.has_registry_token(config, registry):
            self._warn(f"ignoring the registrytoken for {registry} in {source}: log in with a password")
        return auth

    def _warn(self, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            echo(f"Warning: {text}", err=True)


def _query_helper(program: str, server: str, file: Path) -> RegistryAuth | None:
    def failed(why: str, hint: str = "") -> FailedPrecondition:
        # The helper's output could contain credentials, so the user has to look at it.
        see = f"Run `echo {shlex.quote(server)} | {shlex.quote(program)} get` to see why."
        return FailedPrecondition(
            f"cannot get credentials for {server} from {program}: {why}", hint=hint or see
        )

    try:
        done = subprocess.run(
            [program, "get"],
            input=server.encode(),
            capture_output=True,
            check=False,
            timeout=_HELPER_TIMEOUT_S,
        )
        if not done.returncode:
            return _auth_in(docker_config.parse(done.stdout.decode()))
    except FileNotFoundError:
        hint = f"Install it, or remove it from credsStore or credHelpers in {file} and run `docker login`."
        raise failed("it is not in PATH", hint) from None
    except OSError as error:
        raise failed(str(error.strerror)) from None
    except subprocess.TimeoutExpired:
        raise failed(f"it did not answer within {_HELPER_TIMEOUT_S:g} s") from None
    except ValueError:
        raise failed("its answer is malformed") from None
    if _NOT_FOUND in done.stdout:
        return None
    raise failed(f"status {done.returncode}")


def _auth_in(answer: docker_config.Section) -> RegistryAuth | None:
    user, secret = answer.text("Username"), answer.text("Secret")
    if user == _IS_TOKEN:
        return RegistryAuth(identity_token=secret)
    return RegistryAuth(username=user, password=secret) if user or secret else None
