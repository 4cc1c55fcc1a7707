"""Contexts: named connections to swarms, so that `-c prod` replaces addresses and certificate paths.

    ~/.config/swarmnet/current-context      the name of the current context
    ~/.config/swarmnet/contexts/NAME/       context.json, and the client's ca.pem, cert.pem and key.pem

The context `default` is not stored. It always means this host's manager.
"""

import os
import re
import shlex
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from swarmnet.cli.connection.endpoint import Credentials, credentials_in
from swarmnet.cli.connection.file_sets import replace_together
from swarmnet.core.errors import AlreadyExists, InvalidArgument, NotFound
from swarmnet.host.system.private_files import write_private

DEFAULT: Final = "default"
_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.+-]{0,62}")


class Context(NamedTuple):
    """A named connection. `host` has the format of -H; `credentials` is None if there is no certificate."""

    name: str
    host: str = ""
    description: str = ""
    credentials: Credentials | None = None


class Contexts:
    """The contexts stored in a directory."""

    def __init__(self, folder: str) -> None:
        self._folder = folder

    def names(self) -> list[str]:
        """Return the names of all contexts, sorted, with `default` first."""
        try:
            folders = os.listdir(f"{self._folder}/contexts")
        except FileNotFoundError:
            folders = []
        return [DEFAULT, *sorted(name for name in folders if _NAME.fullmatch(name))]

    def get(self, name: str) -> Context:
        """Load a context. Raise NotFound if it does not exist, or InvalidArgument if its file is corrupt."""
        if name == DEFAULT:
            return Context(DEFAULT, description="This host's own manager.")
        import json

        folder = self._directory(name)
        try:
            with open(f"{folder}/context.json", encoding="utf-8") as file:
                stored = json.load(file)
            host, description = str(stored["Host"]), str(stored["Description"])
        except FileNotFoundError, NotADirectoryError:
            hint = "List contexts with `swarmnet context ls`, or add one with `swarmnet context create`."
            raise NotFound(f"context {name!r} does not exist", hint=hint) from None
        except (OSError, ValueError, KeyError, TypeError) as error:
            hint = f"Remove it (`swarmnet context rm {shlex.quote(name)}`) and create it again."
            raise InvalidArgument(f"cannot read the context {name!r}: {error!r}", hint=hint) from None
        files = credentials_in(folder)
        return Context(name, host, description, files if os.path.exists(files.certificate) else None)

    def save(self, context: Context, *, replace: bool = False) -> None:
        """Save a context with its own copy of the credentials, which later renewals update.

        Raise AlreadyExists if the context exists and `replace` is false.
        """
        import json

        folder = self._directory(context.name)
        if not replace and os.path.exists(folder):
            raise AlreadyExists(
                f"context {context.name!r} already exists", hint="Use `swarmnet context update` to change it."
            )
        contents = _contents(context.credentials, credentials_in(folder))
        stored = {"Host": context.host, "Description": context.description}
        try:
            os.makedirs(folder, mode=0o700, exist_ok=True)
            replace_together({**contents, f"{folder}/context.json": json.dumps(stored).encode()})
        except OSError as error:
            with suppress(OSError):
                os.rmdir(folder)  # an empty one would keep the name taken
            raise InvalidArgument(
                f"cannot write the context {context.name!r} to {folder}: {error.strerror}",
                hint="Nothing was changed. Check the directory's permissions and free space.",
            ) from None

    def remove(self, name: str) -> None:
        """Delete a context. Raise NotFound if it does not exist."""
        import shutil

        if not os.path.isdir(folder := self._directory(name)):
            raise NotFound(f"context {name!r} does not exist", hint="Run `swarmnet context ls`.")
        shutil.rmtree(folder)

    def current(self) -> str:
        path = f"{self._folder}/current-context"
        try:
            with open(path, encoding="utf-8") as file:
                return file.read().strip() or DEFAULT
        except FileNotFoundError:
            return DEFAULT
        except OSError as error:
            raise InvalidArgument(
                f"cannot read {path}: {error.strerror}",
                hint="Use -H or SWARMNET_HOST to connect without a context.",
            ) from None

    def use(self, name: str) -> None:
        """Make `name` the current context. Raise NotFound if it does not exist."""
        self.get(name)
        os.makedirs(self._folder, mode=0o700, exist_ok=True)
        write_private(f"{self._folder}/current-context", f"{name}\n".encode())

    def _directory(self, name: str) -> str:
        if name == DEFAULT or not _NAME.fullmatch(name):
            why = "the name is reserved for this host's manager" if name == DEFAULT else "not a valid name"
            hint = "Use letters, digits and _.+-, beginning with a letter or digit."
            raise InvalidArgument(f"invalid context {name!r}: {why}", hint=hint)
        return f"{self._folder}/contexts/{name}"


def _contents(source: Credentials | None, target: Credentials) -> Mapping[str, bytes]:
    """Read all `source` credential files, and return their contents by `target` path."""
    if source is None or source == target:
        return {}
    pairs = ((source.root, target.root), (source.certificate, target.certificate), (source.key, target.key))
    contents = {}
    for path, copy in pairs:
        try:
            with open(path, "rb") as file:
                contents[copy] = file.read()
        except OSError as error:
            raise InvalidArgument(
                f"cannot read {path}: {error.strerror}",
                hint="Run `swarmnet swarm credentials create DIR` on a manager to get ca.pem, cert.pem and "
                "key.pem.",
            ) from None
    return contents
