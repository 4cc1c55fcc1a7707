"""Docker Engine API versions, and the version prefix of request paths such as `/v1.41/services`."""

import re
from typing import Final, NamedTuple


class Version(NamedTuple):
    major: int
    minor: int

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}"


NEWEST: Final = Version(1, 54)
OLDEST: Final = Version(1, 24)
"""The oldest supported API version. Traefik up to 3.5 always uses it."""
_PREFIX: Final = re.compile(r"/v(\d{1,4})\.(\d{1,4})(?=/)")


def parse_version(text: str) -> Version | None:
    """Parse an API version such as `1.41`. Return None if the text is not one."""
    found = re.fullmatch(r"(\d{1,4})\.(\d{1,4})", text)
    return Version(int(found[1]), int(found[2])) if found else None


def split_path(path: str) -> tuple[Version | None, str]:
    """Split a request path into its API version (None if absent) and the rest of the path."""
    match = _PREFIX.match(path)
    if match is None:
        return None, path
    return Version(int(match[1]), int(match[2])), path[match.end() :]


def version_error(requested: Version, newest: Version) -> str:
    """Return Docker's error message for an unsupported API version, or an empty string if it is supported."""
    if requested > newest:
        return f"client version {requested} is too new. Maximum supported API version is {newest}"
    if requested < OLDEST:
        return (
            f"client version {requested} is too old. Minimum supported API version is {OLDEST}, "
            "please upgrade your client to a newer version"
        )
    return ""
