"""Names of images, as `docker save` has them, and the folders of the store that hold them.

nginx:latest                    nginx:latest        and by the name nginx
registry.example:5000/web:2     registry.example:5000%2Fweb:2
"""

from __future__ import annotations

import re
from typing import Final

HOST: Final = "host"
"""The name that stands for the host's own files, where an image is expected."""
_SLASH: Final = "%2F"
"""How a slash is written in the name of a folder."""
_LATEST: Final = ":latest"
_USUAL: Final = ("docker.io/", "library/")
_NAME: Final = re.compile(r"[A-Za-z0-9][\w.\-]*(:\d+(?=/))?(/[A-Za-z0-9][\w.\-]*)*(:[\w.\-]+)?", re.ASCII)
_LONGEST: Final = 200
"""The limit of a folder's name here. File systems allow 255 bytes, and a slash takes three."""


def familiar(name: str) -> str:
    """The name as users of docker write it."""
    for each in _USUAL:
        name = name.removeprefix(each)
    return name


def folder_of(name: str) -> str:
    """The folder of the image. ValueError for a name that an image cannot have."""
    folder = name.replace("/", _SLASH)
    if name == HOST or len(folder) > _LONGEST or not _NAME.fullmatch(name):
        raise ValueError(f"{name!r} cannot be the name of an image")
    return folder


def name_of(folder: str) -> str:
    return folder.replace(_SLASH, "/")


def untagged(name: str) -> str:
    """The name without what is so by default: the registry, and the tag `latest`. Names of the same image are
    the same after this.

    >>> untagged("docker.io/library/nginx:latest"), untagged("docker.io/me/web:2"), untagged("localhost/web")
    ('nginx', 'me/web:2', 'localhost/web')
    """
    return familiar(name).removesuffix(_LATEST)
