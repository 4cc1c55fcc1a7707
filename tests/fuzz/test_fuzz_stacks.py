"""Fuzz stack files from their bytes to the API's requests: YAML, variables, env files and merging.

The files that a stack names are served from memory, so no changed path is ever opened.
"""

import json
from collections.abc import Callable
from functools import cache
from random import Random
from typing import Any

import pytest
from tests.fuzz.changes import PIECES, changed_text, changed_value, damaged
from tests.fuzz.outcomes import SECRET, Outcomes
from tests.fuzz.rounds import rounds
from tests.tools.stack_generator import ENVIRONMENT, OTHER_FILES, Generator

from swarmnet.cli.commands.stack import files
from swarmnet.cli.commands.stack.yaml_text import format_yaml, parse_yaml
from swarmnet.core.docker.compose.checks import check_stack
from swarmnet.core.docker.compose.context import MAX_CHARACTERS, MAX_DEPTH, MAX_VALUES
from swarmnet.core.docker.compose.interpolation import escape_dollars
from swarmnet.core.docker.compose.stack import Stack, ignored_key_warnings
from swarmnet.core.errors import InvalidArgument

VARIABLES = ("$", "$$", "${", "${N}", "${UNSET}", "${UNSET:-", "${UNSET:?}", "$LATIN1")
SYNTAX = ("&a ", "*a", "*shared", "<<: ", "!!int ", "!!map ", "!%ff ", "!%ed%a0%80 ", "? ", "- ", ": ", "|\n",
          "\n---\n", "%YAML 9.9\n", '"\\ud800"', '"\\0"', "\u00a0", "\ufeff", "[" * 2000)  # fmt: skip
Load = Callable[..., Stack]


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch) -> Load:
    """Return a function that loads and checks stack files, as `stack config` does."""
    contents: dict[str, bytes] = {}
    printed: list[str] = []
    environment = ENVIRONMENT | {"PASSWORD": SECRET, "LATIN1": "K\udce4se"}
    monkeypatch.setattr(files, "read", lambda _, name: contents.get(name, b""))
    monkeypatch.setattr(files, "echo", lambda text, **_: printed.append(text))

    def load(*raws: bytes, env_file: bytes = OTHER_FILES["a.env"]) -> Stack:
        named = {f"{number}.yml": raw for number, raw in enumerate(raws)}
        contents.update(OTHER_FILES | named | {"a.env": env_file})
        printed.clear()
        stack = files.load_stack(list(named), environment)
        assert SECRET not in str([printed, check_stack(stack), ignored_key_warnings(stack)])
        return stack

    return load


@cache
def sample(number: int) -> Generator:
    return Generator(2 * number, new=True)  # even seeds give valid stacks, and half of them have overrides


def random_sample(rng: Random) -> Generator:
    return sample(rng.randrange(2000))


def test_changed_text_gives_a_stack_or_an_error(load: Load) -> None:
    outcomes = Outcomes(InvalidArgument)
    for rng in rounds(500):
        stack = random_sample(rng)
        raws = list(stack.files)
        at = rng.randrange(len(raws))
        text = changed_text(stack.texts[at], rng, PIECES + VARIABLES + SYNTAX)
        raws[at] = damaged(raws[at], rng) if rng.random() < 0.2 else text.encode()
        with outcomes.attempt(raws):
            load(*raws)
    outcomes.check_shares(0.1)


def test_changed_values_merge_into_a_stack_or_give_an_error(load: Load) -> None:
    outcomes = Outcomes(InvalidArgument)
    for rng in rounds(500):
        documents = [escape_dollars(parse_yaml(each, "")) for each in random_sample(rng).texts]
        documents += documents[:1] * rng.randrange(2)
        for at in rng.choices(range(len(documents)), k=rng.randint(1, 2)):
            documents[at] = changed_value(documents[at], rng, PIECES + VARIABLES)
        raws = [json.dumps(each).replace("$$", "$").encode() for each in documents]
        with outcomes.attempt(raws):
            document = load(*raws).document()
            if rng.random() < 0.1:  # printing is slow
                format_yaml(document).encode()
    outcomes.check_shares(0.1)


def test_errors_and_warnings_omit_the_values_of_variables(load: Load) -> None:
    outcomes = Outcomes(InvalidArgument)
    for rng in rounds(1000):
        value = rng.choice((SECRET, "${PASSWORD}", f"${{UNSET:-{SECRET}}}"))
        value = changed_text(f"a {value} b", rng, PIECES + VARIABLES + SYNTAX)
        setting = rng.choice(("A: {}", "A: '{}'", 'A: "{}"', "- A={}")).format(value)
        text = f"services:\n web:\n  image: host\n  env_file: a.env\n  environment:\n   {setting}\n"
        env_file = changed_text(f"# note\nB={SECRET}\nPASSWORD\nC='{SECRET}'\n", rng)
        raw = env_file.encode(rng.choice(("utf-8", "utf-8-sig", "utf-16")))
        secret = None if "?" in value else SECRET  # ${NAME?text} asks for its text to be shown
        with outcomes.attempt((text, raw), secret):
            load(text.encode(), env_file=damaged(raw, rng) if rng.random() < 0.1 else raw)
    outcomes.check_shares()


def measured(value: Any, known: dict[int, tuple[int, int, int]]) -> tuple[int, int, int]:
    """Return the values, characters and depth that nested lists expand to."""
    if isinstance(value, str):
        return 1, len(value), 0
    if id(value) not in known:
        values, characters, depths = zip(*(measured(each, known) for each in value), strict=True)
        known[id(value)] = 1 + sum(values), sum(characters), 1 + max(depths)
    return known[id(value)]


def test_aliases_expand_only_within_the_limits() -> None:
    outcomes = Outcomes(InvalidArgument)
    for rng in rounds(300):
        text = f"- &0 {'x' * rng.choice((1, 5000))}\n"
        for number in range(rng.randrange(12)):
            depth, aliases = rng.choice((1, 1, 2, 25)), f"*{number} ," * rng.randint(1, 9)
            text += f"- &{number + 1} {'[' * depth}{aliases}{']' * depth}\n"
        with outcomes.attempt(text):
            values, characters, depth = measured(parse_yaml(text, "stack.yml"), {})
            assert values <= MAX_VALUES
            assert characters <= MAX_CHARACTERS
            assert depth <= MAX_DEPTH
    outcomes.check_shares()
