"""The JSON documents of images, and the fields of each that swarmnet reads.

A shape is a type, a tuple of alternatives, a list with the shape of every item, or a map of fields. A field
whose name ends in `?` may be missing or empty. Other fields are ignored.
As in Go, a field's name may be in any case.
"""

import json
from typing import Any, Final, NamedTuple

FULL_NAME: Final = "io.containerd.image.name"
TAG: Final = "org.opencontainers.image.ref.name"
_WORDS: Final = {str: "a string", int: "a whole number", list: "a list", dict: "an object"}


class Kind(NamedTuple):
    """A kind of document, with its name in errors."""

    name: str
    shape: object

    def parse(self, raw: bytes) -> Any:
        """Parse and check a document. Raise ValueError if it is malformed."""
        try:
            document = json.loads(raw)
        except (ValueError, RecursionError) as error:
            raise ValueError(f"the image's {self.name} is not valid JSON: {error}") from None
        return self.check(document)

    def check(self, document: Any) -> Any:
        """Return `document`, to which the fields' usual spellings are added.

        Raise ValueError with a bad field's path, but not its value.
        """
        self._check(document, self.shape, "")
        return document

    def _check(self, value: Any, shape: Any, path: str) -> None:
        if isinstance(shape, tuple):
            shape = next((each for each in shape if _has_type(value, each)), shape[0])
        if not _has_type(value, shape):
            where = path.removeprefix(".") or "it"
            raise ValueError(f"the image's {self.name} is corrupt: {where} must be {_WORDS[_type_of(shape)]}")
        if isinstance(shape, list):
            for number, each in enumerate(value):
                self._check(each, shape[0], f"{path}[{number}]")
        elif isinstance(shape, dict):
            for field, inner in shape.items():
                _respell(value, name := field.removesuffix("?"))
                if value.get(name) or name == field:
                    self._check(value.get(name), inner, f"{path}.{name}")


def _respell(fields: dict[str, Any], name: str) -> None:
    if name not in fields and (others := [each for each in fields if each.lower() == name.lower()]):
        fields[name] = fields[others[-1]]


def _type_of(shape: object) -> type:
    return shape if isinstance(shape, type) else type(shape)


def _has_type(value: object, shape: object) -> bool:
    return type(value) is _type_of(shape)


_PLATFORM: Final = {"os?": str, "architecture?": str}
_VARIANT: Final = {
    "digest": str,
    "platform?": {**_PLATFORM, "variant?": str},
    "annotations?": {f"{FULL_NAME}?": str, f"{TAG}?": str},
}
_HEALTH_NUMBERS: Final = ("Retries?", "Interval?", "Timeout?", "StartPeriod?", "StartInterval?")

DOCKER_LIST: Final = Kind("manifest.json", [{"Config": str, "Layers": [str], "RepoTags?": [str]}])
INDEX: Final = Kind("index", {"manifests": [_VARIANT]})
INDEX_OR_MANIFEST: Final = Kind("manifest", dict)
MANIFEST: Final = Kind(
    "manifest", {"mediaType?": str, "config": {"digest": str}, "layers": [{"digest": str, "mediaType": str}]}
)
CONFIG: Final = Kind("configuration", {**_PLATFORM, "config?": dict})
DIFF_IDS: Final = Kind("configuration", {"rootfs?": {"diff_ids?": [str]}})
"""The part of a configuration that only `image load` reads."""
SETTINGS: Final = Kind(
    "configuration",
    {
        **dict.fromkeys(("Entrypoint?", "Cmd?", "Shell?"), ([str], str)),
        **dict.fromkeys(("WorkingDir?", "User?", "StopSignal?"), str),
        "Env?": [str],
        "Volumes?": (dict, [str]),
        "Healthcheck?": {"Test?": [str], **dict.fromkeys(_HEALTH_NUMBERS, int)},
    },
)
"""The field `config` of a configuration."""
