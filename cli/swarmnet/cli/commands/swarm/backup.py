"""`swarmnet swarm backup` and `restore`: the state of a swarm in one encrypted file.

The passphrase never leaves the client. The manager gets only a key derived for this one file, and encrypts
the backup before sending it.
"""

import os
import shlex
import sys
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from typing import BinaryIO, Final

import click

from swarmnet.api.v1 import control_pb2, local_pb2
from swarmnet.cli.commands.swarm.host_worker import await_own_worker
from swarmnet.cli.commands.swarm.key_files import MAX_KEY_FILE_BYTES, find_key
from swarmnet.cli.connection.daemons import find_daemon
from swarmnet.cli.connection.session import Session
from swarmnet.cli.output.durations import rfc3339
from swarmnet.cli.output.printing import echo
from swarmnet.cli.parsing.arguments import FILE
from swarmnet.cli.parsing.groups import DockerCommand
from swarmnet.core.errors import InvalidArgument, Unavailable
from swarmnet.core.secret import SecretBytes
from swarmnet.core.text.hostport import host_of
from swarmnet.core.text.saved_text import decode
from swarmnet.host.daemon.manual import page
from swarmnet.host.system.private_files import create_private

_PIECE_BYTES: Final = 1024 * 1024
_MAX_PASSPHRASE_BYTES: Final = 4096
_passphrase_file = click.option("--passphrase-file", default="", metavar="FILE", type=FILE,
                                help="Passphrase or recovery key file; - for stdin.")  # fmt: skip


@click.command(cls=DockerCommand)
@click.argument("path", metavar="FILE", type=FILE)
@_passphrase_file
@click.pass_obj
def backup(session: Session, path: str, passphrase_file: str) -> None:
    """Write an encrypted backup of the running swarm, including its secrets, to FILE.

    Without --passphrase-file, a recovery key is generated and printed once. Anyone who has the key and the
    file can take over the swarm.

    \b
    Example:
      swarmnet swarm backup /srv/swarm-2026-11-25.backup
    """
    from swarmnet.core import backup as format_

    if os.path.lexists(path):
        raise InvalidArgument(f"{path} already exists", hint="Choose another file name.")
    recovery_key = "" if passphrase_file else format_.make_recovery_key(os.urandom(32)).reveal().decode()
    passphrase = SecretBytes(recovery_key.encode()) if recovery_key else next(_passphrases(passphrase_file))
    salt = os.urandom(format_.SALT_BYTES)
    request = control_pb2.BackupRequest(key=format_.derive_key(passphrase, salt).reveal(), salt=salt)
    size = _write_new(path, _complete_data(session.manager.Backup(request)))
    with open(path, "rb") as file:
        header = format_.read_header(file.read(_PIECE_BYTES))
    echo(f"Backup of swarm {header.cluster_id} as of entry {header.index} written to {path} ({size} bytes).")
    if recovery_key:
        echo(
            f"\nTo restore it, run `swarmnet swarm restore {shlex.quote(path)}` on a fresh manager and "
            f"provide this recovery key:\n\n    {recovery_key}\n\n"
            "Store the key in a password manager, apart from the file. The backup cannot be restored "
            "without it."
        )


@click.command(cls=DockerCommand)
@click.argument("path", metavar="FILE", type=FILE)
@_passphrase_file
@click.option(
    "--keep-workers",
    is_flag=True,
    help="Admit all workers immediately. Use only if none was removed since the backup.",
)
@click.pass_obj
def restore(session: Session, path: str, passphrase_file: str, *, keep_workers: bool) -> None:
    """Restore a swarm from a backup, with this host as its only manager.

    This host's swarmnet-manager must not be in a swarm. The original managers must be stopped, or both swarms
    would control the same workers.

    \b
    Example:
      swarmnet swarm restore /srv/swarm-2026-11-25.backup
    """
    from swarmnet.core import backup as format_

    with _open_file(path) as file:
        header = format_.read_header(file.read(_PIECE_BYTES))
    daemon = find_daemon(session.run_dir, "manager")
    key = format_.matching_key(
        header, _passphrases(passphrase_file) if passphrase_file else [_prompt_passphrase()]
    )
    answer = daemon.call(lambda local: local.Restore, _requests(path, key, keep_workers=keep_workers))
    echo(
        f"Swarm {answer.cluster_id} restored as of {rfc3339(answer.created_at)} (entry {answer.index}): "
        f"current node ({answer.node_id}) is now its only manager.\n"
    )
    print_removed_managers(answer.removed)
    if answer.unconfirmed:
        echo(
            f"- Workers awaiting confirmation: {', '.join(answer.unconfirmed)}. Their tasks keep running. "
            "For "
            "each one that was not removed since the backup, run:\n"
            "  swarmnet node update --availability active WORKER"
        )
    if answer.unencrypted:
        echo(
            f"- Networks that are not encrypted in this backup: {', '.join(answer.unencrypted)}. If one was "
            "encrypted since, its workers encrypt it again when they reconnect. On new workers it would be "
            "plaintext, so first run:\n  swarmnet network update --opt encrypted --detach NETWORK"
        )
    host = shlex.quote(host_of(answer.address))
    echo(
        "- Workers reconnect automatically if this manager has a previous manager's address. Otherwise run "
        f"'swarmnet swarm reconnect {host}' on each. Their tasks keep running, but are rescheduled if a "
        "worker does not reconnect within 'swarmnet swarm update --reconnect-limit' (default: one hour).\n\n"
        "The join tokens are new. To add managers to this swarm, run 'swarmnet swarm join-token manager'."
    )
    echo(
        "If the root certificate was rotated after this backup, workers do not trust this manager, and must "
        "leave and join again.",
        err=True,
    )
    await_own_worker(session, answer.cluster_id, answer.node_id)


def print_removed_managers(managers: Sequence[str], last_entry: int = 0) -> None:
    """Print which managers a restore or forced recovery removed, and that all keys were rotated.

    `last_entry` is the Raft index from which this manager continued, if known.
    """
    if managers:
        echo(
            f"- Managers removed: {', '.join(managers)}. They are refused if they return, but together they "
            f'may keep running the old swarm. See {page("recovery.md")}, "Split brain".'
        )
        if last_entry:
            echo(
                f"  If 'swarmnet raft status' on one of them shows a last entry after {last_entry}, it has "
                "changes that are missing here."
            )
        echo("  To reuse such a host, run 'swarmnet swarm leave --force' on it and join it again.")
    echo(
        "- All keys were rotated. Encrypted networks carry traffic again as soon as their "
        "workers are connected."
    )


def _complete_data(pieces: Iterable[control_pb2.BackupPiece]) -> Iterator[bytes]:
    last = False
    for piece in pieces:
        yield piece.data
        last = piece.last
    if not last:
        raise Unavailable("the backup stream ended prematurely", hint="Run the backup again.")


def _write_new(path: str, pieces: Iterable[bytes]) -> int:
    """Atomically create a new file with mode 0600, sync it to disk, and return its size."""
    unfinished = f"{path}.{os.getpid()}.unfinished"
    try:
        with create_private(unfinished) as file:
            file.writelines(pieces)
            file.flush()
            os.fsync(file.fileno())
            size = file.tell()
        os.link(unfinished, path)  # unlike rename, link never overwrites a file
        if sys.platform != "win32":  # which cannot open a directory
            _sync_directory(os.path.dirname(os.path.abspath(path)))
    except OSError as error:
        raise InvalidArgument(
            f"cannot write {path}: {error.strerror}",
            hint="Choose a writable directory with enough free space.",
        ) from None
    finally:
        if os.path.lexists(unfinished):
            os.unlink(unfinished)
    return size


def _sync_directory(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _requests(path: str, key: SecretBytes, *, keep_workers: bool) -> Iterator[local_pb2.RestoreRequest]:
    yield local_pb2.RestoreRequest(key=key.reveal(), keep_workers=keep_workers)
    with _open_file(path) as file:
        while piece := file.read(_PIECE_BYTES):
            yield local_pb2.RestoreRequest(data=piece)


def _open_file(path: str) -> BinaryIO:
    try:
        return open(path, "rb")
    except OSError as error:
        raise InvalidArgument(
            f"cannot read {path}: {error.strerror}", hint="Check that the file exists and is readable."
        ) from None


def _passphrases(path: str) -> Iterator[SecretBytes]:
    """Yield the passphrases to try from a file.

    These are its first line, which new backups use; that line with its byte order mark, which earlier
    releases used; and a recovery key found in the text.
    """
    with nullcontext(sys.stdin.buffer) if path == "-" else _open_file(path) as file:
        raw = line = file.readline(_MAX_PASSPHRASE_BYTES)
        if line.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):  # a newline byte may be half of a character
            raw += file.read(MAX_KEY_FILE_BYTES)
        yield SecretBytes(_first_line(raw))
        yield SecretBytes(line.rstrip(b"\r\n"))
        if not file.isatty():
            raw += file.read(MAX_KEY_FILE_BYTES)
        yield SecretBytes(find_key(raw, "SWMREC").encode())


def _first_line(raw: bytes) -> bytes:
    """Return the passphrase in a file. Stored backups depend on every detail of this."""
    if raw.startswith((BOM_UTF8, BOM_UTF16_LE, BOM_UTF16_BE)):
        with suppress(UnicodeDecodeError):
            raw = decode(raw, "strict").lstrip("\ufeff").removesuffix("\x1a").encode()
    return raw.partition(b"\n")[0].rstrip(b"\r")


def _prompt_passphrase() -> SecretBytes:
    if not sys.stdin.isatty():
        raise InvalidArgument(
            "the backup's passphrase or recovery key is needed",
            hint="Use --passphrase-file FILE (- for stdin), or run on a terminal to be prompted.",
        )
    text = click.prompt("Passphrase or recovery key of the backup", hide_input=True, err=True)
    return SecretBytes(str(text).strip().encode())
