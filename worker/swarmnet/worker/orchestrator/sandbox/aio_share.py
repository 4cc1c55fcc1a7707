"""How much asynchronous I/O a task may ask for: `fs.aio-max-nr` is for the whole host.

The kernel tells how many requests all processes together have room for (`fs.aio-nr`), but not which process
has them. So the task's part is never known, only that it is not more than `_most`.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable


class Share:
    """One task gets half of the host's at most. Once half is taken, by whomever, each has a quarter."""

    def __init__(self) -> None:
        self._most = 0
        self._under_way: dict[int, int] = {}
        """What was granted to a thread that the kernel may not have counted yet."""

    def grant(
        self, thread: int, number: int, is_alive: Callable[[int], bool], host: Callable[[], tuple[int, int]]
    ) -> bool:
        """Whether this thread, which waits for the answer, may have so many more. `host` reads how many are
        taken, and how many there are."""
        others = (each for each in self._under_way.items() if each[0] != thread)
        self._under_way = {other: granted for other, granted in others if is_alive(other)}
        taken, limit = host()  # only now: what has left the table above is counted
        taken += sum(self._under_way.values())
        self._most = min(self._most, taken)
        if taken + number > limit // 2 and self._most + number > limit // 4:
            return False
        self._most += number
        self._under_way[thread] = number
        return True
