"""The checks that apply to every parser's errors."""

import traceback
from collections.abc import Iterator
from contextlib import contextmanager

from swarmnet.core.errors import SwarmnetError

SECRET = "Tr0ub4dor"
_ACCIDENTS = (KeyError, TypeError, AttributeError)


class Outcomes:
    """Counts the inputs that a parser accepts, and those that it refuses with one of `errors`."""

    def __init__(self, *errors: type[Exception]) -> None:
        self._errors = errors
        self._accepted = self._refused = 0
        self.error: Exception | None = None
        """The last attempt's error."""

    @contextmanager
    def attempt(self, sample: object, secret: str | None = SECRET) -> Iterator[None]:
        """Let the block succeed, or fail with an error that swarmnet worded and that omits `secret`."""
        self.error = None
        try:
            yield
        except Exception as error:
            error.add_note(f"input: {sample!r:.3000}")
            if not isinstance(error, self._errors) or not _is_deliberate(error):
                raise
            self.error = error
            self._refused += 1
        else:
            self._accepted += 1
        if self.error is not None:
            assert str(self.error)
            assert secret is None or secret not in f"{self.error} {getattr(self.error, 'hint', '')}", sample

    def check_shares(self, share: float = 0.15) -> None:
        """Assert that this share of the inputs passed every check, and that as many were refused."""
        counts = self._accepted, self._refused
        assert min(counts) >= share * sum(counts), counts


def _is_deliberate(error: BaseException) -> bool:
    """Report whether swarmnet raised the error itself, or the kernel refused a file that the error names."""
    if isinstance(error, OSError):
        return error.filename is not None
    if isinstance(error, SwarmnetError):
        return error.__cause__ is None or _is_deliberate(error.__cause__)
    last = traceback.extract_tb(error.__traceback__)[-1]
    raised = "/swarmnet/" in last.filename and (last.line or "").startswith("raise ")
    return raised and not isinstance(error.__cause__, _ACCIDENTS)
