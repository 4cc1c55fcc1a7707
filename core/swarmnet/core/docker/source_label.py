"""The messages for slips in the label that lists the sources of published ports."""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.network.rules.port_sources import parse_sources
from swarmnet.core.network.rules.rule_repairs import entries

_PORT: Final = r":?\d{1,5}(?:/(?:tcp|udp))?"
_IPV4: Final = r"\d+(?:\.\d+){3}(?:/\d+)?"
_MAX_LENGTH: Final = 1024
"""The longest label that is worth correcting. It bounds the cost of the patterns."""


def explained_label(error: InvalidArgument, text: str) -> InvalidArgument:
    """Return an error with the corrected label if its ports are joined wrongly to sources, else `error`."""
    if len(text) > _MAX_LENGTH:
        return error
    joined = re.sub(r"\s*=\s*", "=", text.replace(";", ","))
    joined = re.sub(r"[\"'\u2018\u2019\u201c\u201d]|\bfrom=", "", joined)
    joined = re.sub(rf"(?<![^,\s])({_PORT})(?::\s*|\s+)(?={_IPV4})", r"\1=", joined)
    joined = re.sub(rf"(?<![^,\s])({_IPV4})[:=]({_PORT})(?![^,\s])", r"\2=\1", joined)
    joined = re.sub(rf"(?<![^,\s])((?:{_PORT},\s*)+{_PORT})=([^,\s]+)", _entry_per_port, joined)
    listed = [each.rpartition("=") for each in entries(joined)]
    try:
        parse_sources(source for _, _, source in listed)
    except InvalidArgument as remaining:
        port = next(port for port, _, source in listed if not _is_source(source))
        keep = f" Keep {port}= before each source." if port else ""  # or it would apply to every port
        return InvalidArgument(remaining.message, hint=remaining.hint + keep)
    if joined == text or not listed:
        return error
    return InvalidArgument(
        "each entry must be CIDR or PORT=CIDR, with one port, no spaces or quotes, and commas between",
        hint=f"Write {', '.join(entries(joined))}.",
    )


def _is_source(text: str) -> bool:
    try:
        return bool(parse_sources([text]))
    except InvalidArgument:
        return False


def _entry_per_port(match: re.Match[str]) -> str:
    return " ".join(f"{port}={match[2]}" for port in entries(match[1]))


def source_warnings(listed: Sequence[str], ports: Sequence[str]) -> Iterator[str]:
    """Yield warnings about the label's entries, for a service that publishes these ports."""
    named = [each.rpartition("=")[0] for each in listed if "=" in each]
    if not ports:
        yield "has no effect, because the service publishes no port"
    elif len(ports) > 1 and 0 < len(named) < len(listed):
        port, meant = named[0], []
        for each in listed:
            port = each.rpartition("=")[0] or port
            meant.append(f"{port}={each.rpartition('=')[2]}")
        bare = ", ".join(each for each in listed if "=" not in each)
        yield (
            f"applies {bare} to every port ({', '.join(ports)}), and closes them to unlisted clients. "
            f"Give each source its port, e.g. {', '.join(meant)}."
        )
