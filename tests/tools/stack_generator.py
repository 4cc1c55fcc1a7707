"""A seeded generator of stack files, which combines the keys and spellings in stack_values.txt."""

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any, Final

ENVIRONMENT: Final = {
    "WORD": "word",
    "N": "2",
    "ON": "true",
    "EMPTY": "",
    "DOLLAR": "a$N",
    "HOME": "/home/me",
}
OTHER_FILES: Final = {
    "a.env": b"# note\nA=file\n  B='quoted' \nC=$WORD # text\nWORD\nN=\n",
    "b.env": b"\xef\xbb\xbfA=other\r\n\r\nD=x=y\r\nUNSET\r\n",
}
_LINES: Final = Path(__file__).with_name("stack_values.txt").read_text().splitlines()
_VALUES: Final = {
    path: values.split(" | ")
    for path, _, values in (each.partition(" ") for each in _LINES)
    if path.strip("#")
}
_PATHS: Final = [each for each in _VALUES if not each.startswith("<")]
_RARE: Final = [(path, each) for path, values in _VALUES.items() for each in values if "(rare)" in each]
_RICH_PATHS: Final = ("command", "environment", "environment.A", "ports", "volumes", "networks", "secrets")
_SAVED: Final[tuple[Callable[[str], bytes], ...]] = (
    str.encode,
    lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    lambda text: text.replace("\n", "\r").encode(),
    lambda text: text.replace("\n", "\r\n", 3).encode(),
    lambda text: text.rstrip("\n").encode(),
    lambda text: text.replace("\n", "  \n\n").encode(),
    lambda text: text.replace(":\n", ":\t# note\n").encode(),
    lambda text: f"# title\n---\n{text}...\n".encode(),
    lambda text: f"{text}---\n".encode(),
    lambda text: re.sub(r"(?m)^(?=.)", "  ", text).encode(),
)


class Generator:
    """The files of one stack. Unless `new`, they use only what docker's clients read alike since 20.10."""

    def __init__(self, seed: int, *, new: bool) -> None:
        self._random = random = Random(seed)
        self._new = new
        self._rare = _RARE[seed // 4 % len(_RARE)] if new and seed % 4 == 3 else None
        self.rare = self._rare[1].removeprefix("(rare) ") if self._rare else ""
        """The one value marked as rare that the files have, if any."""
        paths = {*random.sample(_PATHS, random.randint(4, 24)), *random.sample(_RICH_PATHS, 3)}
        self._paths = [each for each in _PATHS if each in paths]
        self._service = random.choice(("web", "x-ray", "Web_1"))
        overrides = random.randint(1, 2) if new and seed % 4 == 2 else 0
        self.texts = [self._text(self._base(), 1), *(self._text({}, 0.6) for _ in range(overrides))]
        self.files = [random.choice(_SAVED)(text) for text in self.texts]

    def _base(self) -> dict[str, Any]:
        return {
            "services": {
                self._service: {"image": "nginx"},
                "db": {"image": "host", "networks": "[back, side]", "volumes": "['data:/a', 'x-data:/b']"},
            },
            "networks": {"back": "", "side": "{}"},
            "volumes": {"data": "", "x-data": "~"},
            **{kind: {"one": {"file": "a.env"}, "two": {"file": "b.env"}} for kind in ("secrets", "configs")},
        }

    def _text(self, tree: dict[str, Any], share: float) -> str:
        """Return a file that has `tree` and about `share` of the stack's paths."""
        random = self._random
        for path in random.sample(self._paths, len(self._paths)):
            if random.random() < share and (value := self._spell(path)) is not None:
                self._put(tree, path, value)
        if self._rare:
            self._put(tree, *self._embed(self._rare[0], self.rare))
        for kind in ("secrets", "configs"):
            tree.get(kind, {}).get("one", {}).setdefault("file", "a.env")
        head: dict[str, Any] = {"version": '"3.13"' if self._new else '"3.9"'}
        if (service := tree.get("services", {}).get(self._service)) and random.random() < 0.3:
            head["x-shared &shared"] = {key: service.pop(key) for key in list(service)[::2]}
            head["x-defaults"] = "&defaults {user: daemon, image: other}"
            tree["services"][self._service] = {
                "<<": random.choice(("*shared", "[*shared, *defaults]"))
            } | service
        return "".join(
            _render(head | tree, "", " " * random.choice((2, 4)), random.choice((" ", "  ", "\t")))
        )

    def _spell(self, path: str) -> str | None:
        usual = [
            each for each in _VALUES[path] if "(rare)" not in each and (self._new or "(new)" not in each)
        ]
        return self._fill(self._random.choice(usual)) if usual else None

    def _fill(self, value: str) -> str:
        return re.sub(r"<\w+>", lambda match: self._spell(match[0]) or "", value.removeprefix("(new) "))

    def _embed(self, name: str, value: str) -> tuple[str, str]:
        """Return a path and a value for it that contains this value of the line `name`."""
        while name.startswith("<"):
            users = [(path, each) for path, values in _VALUES.items() for each in values if name in each]
            path, outer = self._random.choice(users)
            name, value = path, outer.replace(name, value, 1)
        return name, self._fill(value)

    def _put(self, tree: dict[str, Any], path: str, value: str) -> None:
        *parents, last = (path[1:] if path[0] == "/" else f"services.{self._service}.{path}").split(".")
        for key in parents:
            if not isinstance(tree.get(key), dict):
                tree[key] = {}
            tree = tree[key]
        tree[last] = value


def _render(tree: dict[str, Any], margin: str, indent: str, gap: str) -> Iterator[str]:
    for name, value in tree.items():
        key, space, anchor = name.partition(" ")
        if isinstance(value, dict):
            yield f"{margin}{key}:{space}{anchor}\n"
            yield from _render(value, margin + indent, indent, gap)
        else:
            yield f"{margin}{key}:{gap}{value}\n".replace("⏎", f"\n{margin}{indent}")
