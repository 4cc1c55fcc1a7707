"""Kernel state that is restored in place, without recreating the link or namespace that it belongs to."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

_SYSCTL: Final = Path("/proc/sys/net")


class Setting(NamedTuple):
    """A piece of kernel state as it should be and as it is. `kind` names it in the `repair` event."""

    kind: str
    wanted: object
    found: object
    restore: Callable[[], object]


def sysctls(values: Mapping[str, int]) -> Iterator[Setting]:
    """Yield the sysctls under net/ that exist in the calling thread's namespace, given by their paths."""
    for name, value in values.items():
        path = _SYSCTL / name
        try:
            found = int(path.read_bytes())
        except FileNotFoundError:
            continue
        yield Setting(f"net.{name.replace('/', '.')}", value, found, partial(path.write_text, str(value)))


class ModuleSysctls:
    """The sysctls of a kernel module that may be loaded later. Replacing their defaults is no repair.

    `name` is that of the calling thread's namespace.
    """

    def __init__(self, values: Mapping[str, int]) -> None:
        self._values = values
        self._unset: set[str] = set()

    def apply(self, name: str) -> None:
        """Set them now, or in the first call of `settings` that finds them."""
        self._unset.add(name)
        self.settings(name)

    def settings(self, name: str) -> list[Setting]:
        """Return the settings to compare, or set them if they have only just appeared."""
        found = list(sysctls(self._values))
        if len(found) < len(self._values):
            self._unset.add(name)
        elif name not in self._unset:
            return found
        else:
            for each in found:
                each.restore()
            self.forget(name)
        return []

    def forget(self, name: str) -> None:
        self._unset.discard(name)


def restore(read: Callable[[], Iterable[Setting]]) -> tuple[list[str], list[str]]:
    """Restore the settings that differ. Return the kinds of those that changed, and the errors.

    Each is restored before the next is read, so `read` may yield from within a namespace. A setting that the
    kernel ignores, as old ones do with a port's lock, does not count as changed.
    """
    written, errors = [], []
    try:
        for each in read():
            if each.found != each.wanted:
                try:
                    each.restore()
                    written.append((each.kind, each.found))
                except OSError as error:
                    errors.append(f"{each.kind}: {error.strerror or error}")
        for each in read() if written else ():
            if each.found != each.wanted and (each.kind, each.found) in written:
                written.remove((each.kind, each.found))
    except OSError as error:
        errors.append(str(error.strerror or error))
    return [kind for kind, _ in written], errors
