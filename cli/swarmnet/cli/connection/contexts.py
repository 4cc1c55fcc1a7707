"""Contexts: swarms by name, so that an operator of several says `-c prod` instead of addresses and files.

    ~/.config/swarmnet/current-context      the one that counts unless another is asked for
    ~/.config/swarmnet/contexts/NAME/       context.json, and the client's ca.pem, cert.pem and key.pem

`default` is none of them: it stands for this host's own manager.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import BinaryIO, Final, NamedTuple

from swarmnet.cli.connection.endpoint import Credentials, credentials_in
from swarmnet.core.errors import AlreadyExists, InvalidArgument, NotFound

DEFAULT: Final = "default"
_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.+-]{0,62}")


class Context(NamedTuple):
    """`host` is what -H takes; `credentials` is None for a unix socket, or where there are none yet."""

    name: str
    host: str = ""
    description: str = ""
    credentials: Credentials | None = None


class Contexts:
    """The contexts in a folder."""

    def __init__(self, folder: str) -> None:
        self._folder = folder

    def names(self) -> list[str]:
        """The names of all contexts, sorted, `default` first."""
        try:
            folders = os.listdir(f"{self._folder}/contexts")
        except FileNotFoundError:
            folders = []
        return [DEFAULT, *sorted(name for name in folders if _NAME.fullmatch(name))]

    def get(self, name: str) -> Context:
        """NotFound if there is no such context, InvalidArgument if its file is damaged."""
        if name == DEFAULT:
            return Context(DEFAULT, description="This host's own manager.")
        import json

        folder = self._place(name)
        try:
            with open(f"{folder}/context.json", encoding="utf-8") as file:
                kept = json.load(file)
            host, description = str(kept["Host"]), str(kept["Description"])
        except (FileNotFoundError, NotADirectoryError):
            hint = "`swarmnet context ls` lists them; `swarmnet context create` makes one."
            raise NotFound(f"context {name!r} does not exist", hint=hint) from None
        except (OSError, ValueError, KeyError, TypeError) as error:
            hint = f"Remove it (`swarmnet context rm {name}`) and create it again."
            raise InvalidArgument(f"cannot read the context {name!r}: {error!r}", hint=hint) from None
        files = credentials_in(folder)
        return Context(name, host, description, files if os.path.exists(files.certificate) else None)

    def save(self, context: Context, *, replace: bool = False) -> None:
        """Saves the context with a copy of the credentials, which is renewed here from then on. AlreadyExists
        unless `replace`."""
        import json

        folder = self._place(context.name)
        if not replace and os.path.exists(folder):
            raise AlreadyExists(
                f"context {context.name!r} already exists", hint="`swarmnet context update` changes it."
            )
        contents = _contents(context.credentials, credentials_in(folder))
        os.makedirs(folder, mode=0o700, exist_ok=True)
        for path, content in contents.items():
            write_private(path, content)
        kept = {"Host": context.host, "Description": context.description}
        write_private(f"{folder}/context.json", json.dumps(kept).encode())

    def remove(self, name: str) -> None:
        """NotFound if there is no such context."""
        import shutil

        if not os.path.isdir(folder := self._place(name)):
            raise NotFound(f"context {name!r} does not exist", hint="`swarmnet context ls` lists them.")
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
                hint="-H or SWARMNET_HOST names managers without a context.",
            ) from None

    def use(self, name: str) -> None:
        """NotFound if there is no such context."""
        self.get(name)
        os.makedirs(self._folder, mode=0o700, exist_ok=True)
        write_private(f"{self._folder}/current-context", f"{name}\n".encode())

    def _place(self, name: str) -> str:
        if name == DEFAULT or not _NAME.fullmatch(name):
            why = "it always stands for this host's own manager" if name == DEFAULT else "it is no name"
            hint = "Use letters, digits and _.+-, beginning with a letter or digit."
            raise InvalidArgument(f"invalid context {name!r}: {why}", hint=hint)
        return f"{self._folder}/contexts/{name}"


def _contents(source: Credentials | None, target: Credentials) -> Mapping[str, bytes]:
    """What to write to which file; all of it is read before anything is written."""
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
                hint="`swarmnet swarm credentials DIR` on a manager makes ca.pem, cert.pem and key.pem.",
            ) from None
    return contents


def create_private(path: str) -> BinaryIO:
    """A new file that only its owner can read, from its first byte. FileExistsError if there is one."""
    return open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600))


def write_private(path: str, content: bytes) -> None:
    """Replace a file by one that only its owner can read, whole or not at all."""
    temporary = f"{path}.{os.getpid()}.new"
    with suppress(FileNotFoundError):
        os.unlink(temporary)  # of a process that was killed: others may have it open
    try:
        with create_private(temporary) as file:
            file.write(content)
        os.replace(temporary, path)
    except BaseException:
        with suppress(FileNotFoundError):
            os.unlink(temporary)
        raise
