"""The environment in which stack files are read, and the limits on their size and expansion."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from swarmnet.core.errors import InvalidArgument

MAX_FILE_BYTES: Final = 4 * 1024 * 1024
MAX_BLOB_TOTAL_BYTES: Final = 32 * 1024 * 1024
"""The total size of a stack's secrets and configs."""
MAX_DEPTH: Final = 64
MAX_KEY_CHARACTERS: Final = 1024
MAX_VALUES: Final = 100_000
MAX_CHARACTERS: Final = 8 * 1024 * 1024
COMPOSE_CONFIG_HINT: Final = (
    "Only Docker Compose resolves that. Deploy the output of `docker compose config`."
)
SPLIT_HINT: Final = "Split it into several stacks."


@dataclass(slots=True)
class Budget:
    """Totals of the values and characters that aliases, variables, port ranges and env files expand to."""

    values: int = 0
    characters: int = 0

    def charge(self, where: object, values: int = 0, characters: int = 0) -> None:
        """Add to the totals. Raise InvalidArgument, naming `where`, if one exceeds its limit."""
        self.values += values
        self.characters += characters
        if self.values > MAX_VALUES or self.characters > MAX_CHARACTERS:
            limit = f"{MAX_VALUES} values" if self.values > MAX_VALUES else f"{MAX_CHARACTERS} characters"
            raise InvalidArgument(
                f"{where}: the stack expands to more than {limit}",
                hint="Use fewer aliases, port ranges or env files, or split it into several stacks.",
            )


@dataclass(frozen=True, slots=True)
class StackContext:
    """The context in which a stack file is read: its folder, the user's home and the environment variables.

    `read` returns the text of a file that the stack file references, decoded by `saved_text`.
    """

    folder: str
    home: str
    environment: Mapping[str, str]
    read: Callable[[str], str]


@dataclass(frozen=True, slots=True)
class Location:
    """The path of a value in a stack file. `at / "key"` is a child, which shares the other fields."""

    context: StackContext
    path: str = ""
    warnings: list[str] = field(default_factory=list)
    budget: Budget = field(default_factory=Budget)

    def __truediv__(self, step: str | int) -> Location:
        path = f"{self.path}[{step}]" if isinstance(step, int) else f"{self.path}.{step}".removeprefix(".")
        return Location(self.context, path, self.warnings, self.budget)

    def __str__(self) -> str:
        return self.path or "the file"

    def warn(self, message: str) -> None:
        self.warnings.append(f"{self}: {message}")

    def charge(self, values: int = 0, characters: int = 0) -> None:
        self.budget.charge(self, values, characters)

    def must_be(self, what: str, hint: str = "") -> InvalidArgument:
        return InvalidArgument(f"{self} must be {what}", hint=hint)
