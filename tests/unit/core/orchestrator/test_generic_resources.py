"""Tests of parsing and assigning generic resources."""

import pytest

from swarmnet.core.errors import InvalidArgument
from swarmnet.core.orchestrator.generic_resources import (
    amount,
    choose,
    parse_owned,
    parse_wanted,
    remaining,
    variables,
)


def test_tasks_get_distinct_resources_until_none_are_left() -> None:
    owned = parse_owned(["gpu=a", "gpu=b", "gpu=c", "ssd=3"])
    taken = list(choose(remaining(owned, []), parse_wanted(["gpu=2", "ssd=2"])))
    assert list(variables(taken)) == ["DOCKER_RESOURCE_GPU=a,b", "DOCKER_RESOURCE_SSD=2"]
    free = remaining(owned, taken)
    assert (list(free["gpu"].names), amount(free["gpu"]), amount(free["ssd"])) == (["c"], 1, 1)
    assert amount(free.get("tpu")) == 0


@pytest.mark.parametrize(
    ("before", "after"), [(["gpu=a", "gpu=b"], ["gpu=3"]), (["gpu=2"], ["gpu=c", "gpu=d", "gpu=e"])]
)
def test_reservations_persist_when_node_switches_between_names_and_counts(
    before: list[str], after: list[str]
) -> None:
    taken = list(choose(remaining(parse_owned(before), []), {"gpu": 2}))
    assert amount(remaining(parse_owned(after), taken)["gpu"]) == 1


@pytest.mark.parametrize(
    "texts",
    [["gpu"], ["gpu="], ["=a"], ["gpu=a,b"], ["gpu=a", "gpu=a"], ["gpu=a", "gpu=1"], ["gpu=1", "gpu=a"]],
)
def test_invalid_node_resources_are_rejected(texts: list[str]) -> None:
    with pytest.raises(InvalidArgument):
        parse_owned(texts)


@pytest.mark.parametrize("text", ["gpu", "gpu=0", "gpu=a", "gpu=-1", f"gpu={1 << 32}", "gpu=" + "9" * 5000])
def test_invalid_reservations_are_rejected(text: str) -> None:
    with pytest.raises(InvalidArgument):
        parse_wanted([text])
