"""Boolean option values, as in `--mount ...,readonly=true`, with exactly the spellings docker accepts."""

from typing import Final

from swarmnet.core.errors import InvalidArgument

BOOLEANS: Final = {
    **dict.fromkeys(("1", "t", "T", "true", "True", "TRUE"), True),
    **dict.fromkeys(("0", "f", "F", "false", "False", "FALSE"), False),
}


def parse_boolean(text: str, name: str) -> bool:
    if text not in BOOLEANS:
        raise InvalidArgument(
            f"invalid value {text!r} for {name}", hint=f"Write {name}=true or {name}=false."
        )
    return BOOLEANS[text]
