"""Parsers for the values that a stack file can abbreviate to one string: commands, ports and mounts."""

import posixpath
import re
from typing import Any, Final

from swarmnet.core.docker.compose.context import Location
from swarmnet.core.docker.compose.values import text
from swarmnet.core.docker.objects import Document
from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.mounts import PROPAGATIONS

_PIECE: Final = re.compile(r"""[^ \t\r\n'"\\]++|\\.|'[^']*+'|"(?:[^"\\]|\\.)*+["]""", re.DOTALL)
_WORD: Final = re.compile(rf"(?P<comment>#[^\n]*)|(?P<word>(?:{_PIECE.pattern})++)|[^ \t\r\n]", re.DOTALL)
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)
_RANGE: Final = r"[0-9]{1,10}(?:-[0-9]{1,10})?"
_PORT: Final = re.compile(
    rf"(?:(?:(?P<ip>[0-9./]*|\[[0-9a-fA-F:./]+\]):)?(?P<published>{_RANGE})?:)?"
    rf"(?P<target>{_RANGE})(?:/(?P<protocol>\w{{0,8}}))?"
)
_LAST_PORT: Final = 65535
_MODES_WITHOUT_EFFECT: Final = ("z", "Z", "cached", "delegated", "consistent")


def split_command(command: str, at: Location) -> list[str]:
    """Split a command into arguments as docker does.

    Unlike in a shell, a backslash within double quotes escapes any character.
    """
    words = []
    for match in _WORD.finditer(command):
        at.charge(1)
        if match["comment"]:
            at.warn("# starts a comment, as in docker; quote it to pass it to the command")
        elif match["word"]:
            words.append(_PIECE.sub(_unquote, match["word"]))
        else:
            raise InvalidArgument(
                f"{at} has an unclosed quote or ends with a backslash", hint="Close every quote."
            )
    return words


def _unquote(match: re.Match[str]) -> str:
    piece = match[0]
    if piece[0] == "'":
        return piece[1:-1]
    return _ESCAPE.sub(r"\1", piece[1:-1] if piece[0] == '"' else piece)


def expand_ports(mapping: str, at: Location) -> list[Document]:
    """Convert `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]` to the long syntax, with one entry for each port."""
    address, _, rest = mapping.rpartition(":")
    if address in ("0.0.0.0", "[::]"):  # noqa: S104
        at.warn("has an address but no published port, so the managers choose one")
        mapping = rest
    if (match := _PORT.fullmatch(mapping)) is None:
        raise at.must_be(f"a port mapping such as 8080:80, not {mapping!r}")
    targets = _port_range(match["target"], at)
    published = _port_range(match["published"], at) if match["published"] else [0] * len(targets)
    if len(targets) == 1:
        targets *= len(published)
    if len(targets) != len(published):
        raise at.must_be(f"port ranges of equal length, not {mapping!r}")
    common = {"protocol": (match["protocol"] or "tcp").lower(), "mode": "ingress"}
    if match["ip"] is not None:
        common["host_ip"] = host_address(match["ip"], at)
    ports = sorted(zip(targets, published, strict=True), key=lambda each: str(each[0]))  # docker's order
    return [{"target": target, "published": port, **common} for target, port in ports]


def host_address(value: Any, at: Location) -> str:
    """Parse the address or CIDR that a port is published on."""
    address = text(value, at).removeprefix("[").removesuffix("]")
    if not re.fullmatch(r"[0-9a-fA-F:./]{2,50}", address):  # an unset variable must not mean all addresses
        raise at.must_be("published on an IP address or a CIDR", "Check that its variables are set.")
    return address


def _port_range(written: str, at: Location) -> list[int]:
    first, _, last = written.partition("-")
    ports = range(int(first), int(last or first) + 1)
    if not ports or ports[-1] > _LAST_PORT:
        raise at.must_be(f"a port up to {_LAST_PORT} or an ascending range of them, not {written}")
    at.charge(len(ports))
    return list(ports)


def expand_mount(written: str, at: Location) -> Document:
    """Convert `[SOURCE:]TARGET[:MODES]` to the long syntax."""
    match written.split(":", 3):
        case parts if not all(parts[:2]):
            raise InvalidArgument(
                f"{at}: {written!r} has an empty section", hint="Check that its variables are set."
            )
        case [target]:
            return {"type": "volume", "target": target}
        case [source, target, *modes] if len(modes) <= 1:
            kind = "bind" if source.startswith(("/", ".", "~")) else "volume"
            mount = {"type": kind, "source": source, "target": target}
            if modes == [""]:
                at.warn("the mode is empty, so the mount is writable")
            for word in filter(None, "".join(modes).split(",")):
                at.charge(1)
                _set_mode(mount, word, at)
            return mount
    raise at.must_be(f"SOURCE:TARGET or SOURCE:TARGET:MODES, not {written!r}")


def _set_mode(mount: dict[str, Any], word: str, at: Location) -> None:
    if word == "ro":
        mount["read_only"] = True
    elif word == "rw":
        mount.pop("read_only", None)
    elif word == "nocopy":
        mount["volume"] = {"nocopy": True}
    elif word in PROPAGATIONS:
        mount["bind"] = {"propagation": word}
    elif word in _MODES_WITHOUT_EFFECT:
        at.warn(f"mode {word} has no effect in a stack")
    else:
        raise InvalidArgument(
            f"{at}: unknown volume mode {word!r}",
            hint=f"Remove it, or use ro, rw, nocopy, {', '.join(PROPAGATIONS)}.",
        )


def absolute_source(source: str, at: Location) -> str:
    """Return a bind mount's absolute source path, resolving `~` and paths relative to the stack's folder.

    An absolute path stays as written, as in docker, unless it has `..`. Raise InvalidArgument for `~USER`.
    """
    if source == "~" or source.startswith("~/"):
        source = at.context.home + source[1:]
    elif source.startswith("~"):
        raise InvalidArgument(f"{at}: cannot expand ~USER in {source!r}", hint="Write the full path.")
    if source.startswith("/") and ".." not in source.split("/"):
        return source
    return posixpath.normpath(posixpath.join(at.context.folder, source))
