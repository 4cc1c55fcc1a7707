"""The state of one `swarmnet` invocation: the selected managers and the local run directory."""

import os
from collections.abc import Mapping
from functools import cached_property
from typing import TYPE_CHECKING

from swarmnet.cli.connection.endpoint import Credentials, Endpoint, credentials_in, parse_endpoints, read_pem
from swarmnet.core.errors import InvalidArgument

if TYPE_CHECKING:
    from swarmnet.cli.connection.contexts import Contexts
    from swarmnet.cli.connection.manager import Manager
    from swarmnet.client.client import Client

DEFAULT_RUN_DIR = "/run/swarmnet"
CREDENTIALS_DIR = "~/.config/swarmnet"
_VARIABLES = ("SWARMNET_CACERT", "SWARMNET_CERT", "SWARMNET_KEY")


class Session:
    """Connection settings from options and SWARMNET_HOST, _CONTEXT, _CACERT, _CERT, _KEY and _RUN_DIR.

    The constructor raises InvalidArgument if given both a host and a context.
    """

    def __init__(self, environment: Mapping[str, str], host: str = "", context: str = "") -> None:
        if host and context:
            raise InvalidArgument(
                "conflicting options: --host and --context", hint="Use only one: a context includes its host."
            )
        self._environment = environment
        self._context = context
        self.has_manager_option = bool(host or context)
        self._host = host or ("" if context else environment.get("SWARMNET_HOST", ""))
        self.run_dir = environment.get("SWARMNET_RUN_DIR") or DEFAULT_RUN_DIR

    @cached_property
    def contexts(self) -> Contexts:
        from swarmnet.cli.connection.contexts import Contexts

        return Contexts(os.path.expanduser(CREDENTIALS_DIR))

    @property
    def local_manager(self) -> str:
        """The address of this host's manager."""
        return f"unix://{self.run_dir}/manager.sock"

    def local(self) -> Session:
        """Return a new session with this host's manager, whichever managers are selected."""
        return Session(self._environment, self.local_manager)

    @property
    def local_run_dir(self) -> str:
        """The local run directory if commands go to this host's manager, or else an empty string."""
        endpoints, _ = self._resolve()
        return self.run_dir if str(endpoints[0]) == self.local_manager else ""

    @cached_property
    def context(self) -> str:
        """The name of the selected context, or an empty string if a host was given instead."""
        if self._host:
            return ""
        return self._context or self._environment.get("SWARMNET_CONTEXT") or self.contexts.current()

    def overriding_variable(self) -> str:
        """Return the environment variable that overrides `context use`, or an empty string."""
        return next(
            (each for each in ("SWARMNET_HOST", "SWARMNET_CONTEXT") if self._environment.get(each)), ""
        )

    @cached_property
    def manager(self) -> Manager:
        """The connection to the selected managers. Raises InvalidArgument if the settings are invalid."""
        from swarmnet.cli.connection.manager import Manager

        endpoints, credentials = self._resolve()
        worker_socket = f"{self.run_dir}/worker.sock" if self.uses_local_daemon else ""
        return Manager(endpoints, credentials, worker_socket=worker_socket)

    @property
    def uses_local_daemon(self) -> bool:
        """True if no option, variable or context selects a manager, so that the local daemon is used."""
        return not self._host and not self.contexts.get(self.context).host

    @property
    def is_read_only(self) -> bool:
        """True if the selected certificate has the read-only role, as that of an image updater does."""
        endpoints, credentials = self._resolve()
        if credentials is None or endpoints[0].path:
            return False
        from swarmnet.cli.connection.credentials import is_read_only

        try:
            return is_read_only(read_pem(credentials.certificate).decode())
        except ValueError:  # the connection explains what is wrong with the file
            return False

    def client(self) -> Client:
        """Return an asyncio client for the selected managers."""
        from swarmnet.client.client import Client
        from swarmnet.client.managers import Identity

        endpoints, credentials = self._resolve()
        identity = None
        if credentials is not None:
            identity = Identity.in_files(credentials.root, credentials.certificate, credentials.key)
        return Client([str(each) for each in endpoints], identity)

    def _resolve(self) -> tuple[tuple[Endpoint, ...], Credentials | None]:
        if self._host:
            endpoints = parse_endpoints(self._host)
            return endpoints, None if endpoints[0].path else self._credentials()
        chosen = self.contexts.get(self.context)
        return parse_endpoints(chosen.host or self.local_manager), chosen.credentials

    def _credentials(self) -> Credentials | None:
        given = [self._environment.get(name, "") for name in _VARIABLES]
        if all(given):
            root, certificate, key = map(os.path.expanduser, given)
            return Credentials(root, certificate, key)
        if any(given):
            missing = ", ".join(n for n, value in zip(_VARIABLES, given, strict=True) if not value)
            raise InvalidArgument(f"{missing} not set", hint=f"Set all of {', '.join(_VARIABLES)}, or none.")
        files = credentials_in(os.path.expanduser(CREDENTIALS_DIR))
        return files if os.path.exists(files.certificate) else None

    def close(self) -> None:
        if "manager" in self.__dict__:
            if (credentials := self.manager.certificate_to_renew()) is not None:
                from swarmnet.cli.connection.credentials import renew

                renew(self.manager.certify, credentials)
            self.manager.close()
