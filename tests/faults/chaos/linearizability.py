"""A linearizability checker for the history of one register.

A history is linearizable if each operation can be assigned one instant between its call and its return, such
that this order is valid for a single register. An operation with an unknown outcome has no return: it may
take effect at any time after its call, or never.

The method is Wing and Gong's search with Lowe's just-in-time linearization ("Testing for linearizability",
2017). It walks through calls and returns in time order and keeps every possible configuration: the value, and
the set of pending operations that have taken effect. When an operation returns it must have taken effect, so
all orders that lead to this are tried. If no configuration is left, that return is the violation.
"""

import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias

Value: TypeAlias = str | None
"""A register's value; None if the register does not exist yet."""

_AROUND: Final = 12


@dataclass(frozen=True, slots=True)
class Read:
    """A read that returned `value`."""

    value: Value

    def after(self, state: Value) -> tuple[Value] | None:
        return (state,) if state == self.value else None


@dataclass(frozen=True, slots=True)
class Write:
    """An unconditional write of `value`."""

    value: Value

    def after(self, _state: Value) -> tuple[Value] | None:
        return (self.value,)


@dataclass(frozen=True, slots=True)
class CompareAndSwap:
    """A write of `value` if the register held `expected`. If not `swapped`, it held something else."""

    expected: Value
    value: Value
    swapped: bool = True

    def after(self, state: Value) -> tuple[Value] | None:
        if (state == self.expected) is not self.swapped:
            return None
        return (self.value if self.swapped else state,)


Action: TypeAlias = Read | Write | CompareAndSwap
"""`after` returns the next state in a 1-tuple, or None if the action is impossible in the given state."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One client operation, timed in seconds on a common clock.

    `returned` is infinite if the outcome is unknown. Operations that certainly had no effect are not
    recorded.
    """

    action: Action
    called: float
    returned: float = math.inf
    client: str = ""

    @property
    def is_known(self) -> bool:
        return self.returned < math.inf


@dataclass(frozen=True, slots=True)
class Violation:
    """An operation whose result is impossible, because the register could only hold one of `possible`."""

    history: Sequence[Operation]
    operation: Operation
    possible: frozenset[Value]

    def __str__(self) -> str:
        at = self.history.index(self.operation)
        shown = self.history[max(0, at - _AROUND) : at + _AROUND]
        lines = [f"{'->' if each is self.operation else '  '} {_line(each)}" for each in shown]
        states = ", ".join(sorted(map(str, self.possible)))
        return "\n".join((f"not linearizable; just before, the value could be: {states}", *lines))


def violation(history: Iterable[Operation]) -> Violation | None:
    """Return the first operation that no order can explain, or None if the history is linearizable."""
    operations = sorted(history, key=lambda each: each.called)
    possible: Iterable[_Configuration] = [_Configuration(None, 0, 0)]
    pending: dict[int, Operation] = {}
    for number, is_return in _events(operations):
        if not is_return:
            pending[number] = operations[number]
            continue
        before, possible = possible, _taking_effect(number, possible, pending)
        if not possible:
            states = frozenset(each.state for each in before)
            return Violation(operations, operations[number], states)
        del pending[number]
    return None


def _events(operations: Sequence[Operation]) -> Iterator[tuple[int, bool]]:
    """Yield calls and returns in time order. Operations that touch at one instant count as overlapping."""
    calls = [(each.called, False, number) for number, each in enumerate(operations)]
    returns = [(each.returned, True, number) for number, each in enumerate(operations) if each.is_known]
    for _, is_return, number in sorted(calls + returns):
        yield number, is_return


class _Configuration(NamedTuple):
    """A register value and the pending operations that have taken effect, as bit sets of their numbers."""

    state: Value
    taken: int
    """The operations that will return."""
    spent: int
    """The operations with an unknown outcome."""


class _Frontier:
    """A set of configurations without dominated ones.

    A configuration dominates another with the same state if it has used a subset of its unknown operations.
    """

    def __init__(self) -> None:
        self._spent: dict[tuple[Value, int], list[int]] = {}

    def add(self, new: _Configuration) -> bool:
        """Add a configuration. Return False if it is dominated."""
        known = self._spent.setdefault((new.state, new.taken), [])
        if any(each & new.spent == each for each in known):
            return False
        known[:] = [each for each in known if each & new.spent != new.spent]
        known.append(new.spent)
        return True

    def all(self) -> list[_Configuration]:
        return [
            _Configuration(state, taken, spent)
            for (state, taken), those in self._spent.items()
            for spent in those
        ]


def _taking_effect(
    number: int, possible: Iterable[_Configuration], pending: Mapping[int, Operation]
) -> list[_Configuration]:
    """Return all configurations in which operation `number` has taken effect, after any pending others."""
    done, seen, todo = _Frontier(), _Frontier(), deque(possible)
    own = 1 << number
    while todo:
        now = todo.popleft()
        if now.taken & own:
            done.add(now._replace(taken=now.taken & ~own))
            continue
        for following in _steps(now, pending):
            if seen.add(following):
                todo.append(following)
    return done.all()


def _steps(now: _Configuration, pending: Mapping[int, Operation]) -> Iterator[_Configuration]:
    for number, operation in pending.items():
        bit = 1 << number
        if (now.taken | now.spent) & bit or (state := operation.action.after(now.state)) is None:
            continue
        if operation.is_known:
            yield _Configuration(state[0], now.taken | bit, now.spent)
        else:
            yield _Configuration(state[0], now.taken, now.spent | bit)


def _line(operation: Operation) -> str:
    until = f"{operation.returned:10.4f}" if operation.is_known else "         ?"
    return f"{operation.called:10.4f} to {until}  {operation.client:>8}  {operation.action}"
