"""A service's `security_opt`. Docker ignores it in stacks; swarmnet honours `no-new-privileges`."""

import re
from typing import Final

from swarmnet.core.docker.objects import Document

_NO_NEW_PRIVILEGES: Final = re.compile(
    r"no-new-privileges(?:[:=]\s*(?:(?P<on>1|t|true)|(?P<off>0|f|false)))?", re.IGNORECASE
)


def forbids_new_privileges(service: Document) -> bool:
    """Report whether the last `no-new-privileges` entry of the service turns it on."""
    settings = [found for found in map(_NO_NEW_PRIVILEGES.fullmatch, _entries(service)) if found]
    return bool(settings) and not settings[-1]["off"]


def ignored_entries(service: Document) -> list[str]:
    return [each for each in _entries(service) if not _NO_NEW_PRIVILEGES.fullmatch(each)]


def _entries(service: Document) -> list[str]:
    """Return the entries as text. YAML reads `no-new-privileges: true`, with its space, as a map."""
    given = service.get("security_opt") or []
    entries: list[str] = []
    for each in given if isinstance(given, list) else [given]:
        entries += (
            [f"{key}:{value}" for key, value in each.items()] if isinstance(each, dict) else [str(each)]
        )
    return [each.strip() for each in entries]
