"""The short forms of image names, and their directories in a worker's image store.

image                           directory
nginx:latest                    nginx:latest, also found as nginx
registry.example:5000/web:2     registry.example:5000%2Fweb:2
nginx:1, pulled                 nginx:1@sha256:DIGEST
too long for a file name        BEGINNING~HASH, or BEGINNING~HASH@sha256:DIGEST
"""

import hashlib
import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Final

from swarmnet.core.errors import InvalidArgument

HOST: Final = "host"
"""The image name that stands for the host's own root file system."""
_SLASH: Final = "%2F"
"""The escape for a slash in a directory name."""
_LATEST: Final = ":latest"
_DEFAULT_PREFIXES: Final = ("docker.io/", "library/")
_NAME: Final = re.compile(
    r"([A-Za-z0-9][\w.\-]*|\[[\da-fA-F:]+\](?=(:\d+)?/))(:\d+(?=/))?(/[A-Za-z0-9][\w.\-]*)*(:[\w.\-]+)?",
    re.ASCII,
)
_MIN_ID_DIGITS: Final = 4
"""Fewer would let a name such as `db` select an unrelated image."""
_MAX_LENGTH: Final = 255 + 1 + 255 + 1 + 128
"""The length limit of a name: the longest registry, repository and tag, with their separators."""
_MAX_FOLDER_BYTES: Final = 255
_KEPT_CHARS: Final = 100
"""How much of a name its shortened directory name shows."""
_SHORTENED: Final = re.compile(r"[^@]+~[0-9a-f]{64}(@.*)?")


def familiar(name: str) -> str:
    """Return docker's familiar form of a name, without the prefixes docker.io/ and library/."""
    for each in _DEFAULT_PREFIXES:
        name = name.removeprefix(each)
    return name


def folder_of(name: str) -> str:
    """Return the name of an image's directory in the store. Raise ValueError for an invalid image name."""
    return _folder_of(name, "")


def _folder_of(name: str, suffix: str) -> str:
    if name == HOST or len(name) > _MAX_LENGTH or not _NAME.fullmatch(name):
        raise ValueError(f"invalid image name {name!r}")
    folder = name.replace("/", _SLASH)
    if len(folder + suffix) > _MAX_FOLDER_BYTES:
        folder = f"{folder[:_KEPT_CHARS]}~{hashlib.sha256(name.encode()).hexdigest()}"
    return folder + suffix


def is_shortened(folder: str) -> bool:
    """Report whether a directory's name is too short to tell its image's name."""
    return bool(_SHORTENED.fullmatch(folder))


def name_of(folder: str) -> str:
    """Return the name of the image in a directory whose name is not shortened."""
    return folder.replace(_SLASH, "/")


def untagged(name: str) -> str:
    """Return the name without the default registry and the tag `latest`, so equivalent names compare equal.

    >>> untagged("docker.io/library/nginx:latest"), untagged("docker.io/me/web:2"), untagged("localhost/web")
    ('nginx', 'me/web:2', 'localhost/web')
    """
    return familiar(name).removesuffix(_LATEST)


def pinned(name: str, digest: str) -> str:
    """Return `NAME@DIGEST`, without `:latest` or an earlier digest. Return `name` if `digest` is empty."""
    return f"{untagged(name.partition('@')[0])}@{digest}" if digest else name


def pulled_folder_of(name: str, digest: str) -> str:
    """Return the name of a pulled image's directory in the store. Raise ValueError for an invalid name."""
    return _folder_of(untagged(name.partition("@")[0]), f"@{digest}")


def refers_to(ref: str, stored: str) -> bool:
    """Report whether `ref` names a stored image. Without a digest, it names every pulled version of a tag.

    >>> refers_to("nginx:latest", "nginx@sha256:00"), refers_to("nginx@sha256:11", "nginx@sha256:00")
    (True, False)
    """
    name, _, digest = ref.partition("@")
    stored_name, _, stored_digest = stored.partition("@")
    return untagged(name) == untagged(stored_name) and digest in ("", stored_digest)


def matches_pattern(pattern: str, stored: str) -> bool:
    """Report whether `REPOSITORY[:TAG]`, which may have shell wildcards, selects a stored image."""
    name = familiar(stored.partition("@")[0])
    if ":" not in name.rpartition("/")[2]:
        name += _LATEST
    forms = name, name.rpartition(":")[0]
    return refers_to(pattern, stored) or any(fnmatchcase(each, familiar(pattern)) for each in forms)


def complete_id(ref: str, ids: Iterable[str]) -> str | None:
    """Return the image ID that starts with `ref`, or None. Raise InvalidArgument if several do."""
    digits = ref.removeprefix("sha256:")
    found = {each for each in ids if len(digits) >= _MIN_ID_DIGITS and each.startswith(f"sha256:{digits}")}
    if len(found) > 1:
        raise InvalidArgument(f"image ID {ref} is ambiguous", hint="Give more digits of the ID.")
    return next(iter(found), None)
