"""A per-task limit on asynchronous I/O requests, because `fs.aio-max-nr` is shared by the whole host.

The kernel reports the total that all processes have reserved (`fs.aio-nr`), but not who holds it. Only an
upper bound on a task's share is known.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable


class Share:
    """One task's share of the host's AIO requests.

    The task may reserve more while the host's total stays within half of the limit, or its own within a
    quarter.
    """

    def __init__(self) -> None:
        self._upper_bound = 0
        self._pending: dict[int, int] = {}
        """Granted requests that the kernel may not have counted yet, by thread."""

    def grant(
        self, thread: int, number: int, is_alive: Callable[[int], bool], host: Callable[[], tuple[int, int]]
    ) -> bool:
        """Report whether a thread that is blocked in io_setup may reserve `number` more requests.

        `host` returns the host's reserved total and its limit.
        """
        others = (each for each in self._pending.items() if each[0] != thread)
        self._pending = {other: granted for other, granted in others if is_alive(other)}
        taken, limit = host()  # read last, so that it includes the grants dropped above
        taken += sum(self._pending.values())
        self._upper_bound = min(self._upper_bound, taken)
        if taken + number > limit // 2 and self._upper_bound + number > limit // 4:
            return False
        self._upper_bound += number
        self._pending[thread] = number
        return True
