"""nftables inside sandboxes, through libnftables, because the nft command would cost a fork for each.

The library uses select(2), which aborts the process on a descriptor above 1023. So it runs on a thread with
its own descriptor table. No other thread may call it, because all contexts share its cache of interfaces.
"""

import ctypes
import errno
import fcntl
import os
import signal
import threading
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from typing import Final

from swarmnet.core.errors import NotSupportedHere
from swarmnet.host.system import distribution
from swarmnet.worker.network.overlay.namespaces import enter_namespace_of, in_namespace_of

_MAX_UNCLOSED: Final = 512
"""Sockets open faster than they close."""
_FIRST_UNCLOSED: Final = 64
"""Lower descriptors are left to the library, so that the number of its next socket is known."""
_unclosed: Final = deque[Future[None]]()


def run(rules: str) -> None:
    """Run nft commands as one transaction in the calling thread's namespace. Raise OSError if refused."""
    _runner().submit(_run, rules, threading.get_native_id()).result()


def is_installed() -> bool:
    try:
        _library()
    except OSError:
        return False
    return True


def check_version() -> None:
    """Raise NotSupportedHere for a library before 1.0.2, which can abort the process instead of refusing."""
    if is_installed() and not hasattr(_library(), "nft_ctx_get_optimize"):  # it has no version call
        raise NotSupportedHere(
            "this host's nftables is too old: a worker needs 1.0.2 or later",
            hint=f"Upgrade it with `{distribution.install_command('nft')}`. If that offers no newer version, "
            "upgrade the distribution.",
        )


def _run(rules: str, caller: int) -> None:
    library = _library()
    with in_namespace_of(caller):
        os.close(library_socket := os.open("/", os.O_PATH))  # the lowest free descriptor
        context = library.nft_ctx_new(0)
        library.nft_ctx_buffer_error(context)
        refused = library.nft_run_cmd_from_buffer(context, rules.encode())
        message = library.nft_ctx_get_error_buffer(context).decode(errors="replace")
    try:
        duplicate = fcntl.fcntl(library_socket, fcntl.F_DUPFD_CLOEXEC, _FIRST_UNCLOSED)
    finally:
        library.nft_ctx_free(context)
    _unclosed.append(_closing().submit(os.close, duplicate))  # only the last close blocks
    while _unclosed and (_unclosed[0].done() or len(_unclosed) > _MAX_UNCLOSED):
        _unclosed.popleft().result()
    if refused:
        raise OSError(errno.EOPNOTSUPP, message.partition("\n")[0])


@cache
def _runner() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1, thread_name_prefix="nftables", initializer=_unshare_descriptors)


@cache
def _closing() -> ThreadPoolExecutor:
    """Return the executor that closes the library's sockets, which blocks until old rules are freed.

    The thread of `_runner` starts its thread, so both share one descriptor table.
    """
    return ThreadPoolExecutor(1, thread_name_prefix="nftables-closing")


def _unshare_descriptors() -> None:
    """Give the calling thread a private descriptor table and move it to the process's namespace."""
    # A signal handler wakes the event loop through a descriptor that this thread is about to close.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    os.unshare(os.CLONE_FILES)
    for descriptor in map(int, os.listdir("/proc/thread-self/fd")):
        if descriptor > 2:
            with suppress(OSError):  # the descriptor of the listing itself
                os.close(descriptor)
    enter_namespace_of(os.getpid())


@cache
def _library() -> ctypes.CDLL:
    """Load libnftables. Raise OSError if it is not installed."""
    library = ctypes.CDLL("libnftables.so.1")
    context = ctypes.c_void_p
    library.nft_ctx_new.argtypes, library.nft_ctx_new.restype = [ctypes.c_uint32], context
    library.nft_ctx_free.argtypes, library.nft_ctx_free.restype = [context], None
    library.nft_ctx_buffer_error.argtypes = [context]
    library.nft_ctx_get_error_buffer.argtypes = [context]
    library.nft_ctx_get_error_buffer.restype = ctypes.c_char_p
    library.nft_run_cmd_from_buffer.argtypes = [context, ctypes.c_char_p]
    return library
