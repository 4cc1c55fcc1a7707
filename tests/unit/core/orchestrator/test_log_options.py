"""Tests of the log options for rotation and attributes."""

import json

import pytest

from swarmnet.api.v1 import types_pb2 as types
from swarmnet.core.errors import FailedPrecondition, InvalidArgument
from swarmnet.core.orchestrator.log_options import (
    MAX_ATTRIBUTES_BYTES,
    Source,
    attributes,
    encode_attributes,
    rotation,
    unsupported_log_options,
)

SOURCE = Source(
    task_id="abcdefghijklmnopqrstuvwxy",
    name="web.1.abcdefghijklmnopqrstuvwxy",
    image="nginx:1",
    image_id="sha256:0123456789abcdef",
    labels={"team": "shop", "a.b": "c", "STAGE": "label", "tag": "label"},
    variables=("STAGE=image", "PASSWORD=hunter2", "STAGE=a=b", "EMPTY="),
)


@pytest.mark.parametrize("files", ["0", "1001", "-1", "x", "0001000000000"])
def test_max_file_out_of_range_is_rejected(files: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid max-file"):
        rotation(types.LogDriver(options={"max-file": files}))


@pytest.mark.parametrize(
    ("size", "kept"), [("10m", 10_000_000), ("1.5k", 1500), ("2GB", 2 * 10**9), ("7", 7)]
)
def test_max_size_uses_powers_of_1000(size: str, kept: int) -> None:
    assert rotation(types.LogDriver(options={"max-size": size})).size_bytes == kept


@pytest.mark.parametrize("size", ["0", "-1", "much", "9999999p"])
def test_invalid_max_size_is_rejected(size: str) -> None:
    with pytest.raises(InvalidArgument, match="invalid max-size"):
        rotation(types.LogDriver(options={"max-size": size}))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, {}),
        (dict.fromkeys(("tag", "labels", "env", "labels-regex", "env-regex"), ""), {}),
        ({"labels": "team,missing,PASSWORD"}, {"team": "shop"}),
        ({"env": "EMPTY,PASS,password"}, {"EMPTY": ""}),
        ({"labels": "STAGE", "env": "STAGE"}, {"STAGE": "a=b"}),
        ({"labels-regex": r"\.|^(te|x)", "env-regex": "MPT"}, {"a.b": "c", "team": "shop", "EMPTY": ""}),
        ({"labels": "tag", "tag": "{{.DaemonName}}/{{ .ID }}"}, {"tag": "docker/abcdefghijkl"}),
        ({"tag": "{{.ImageName}}|{{.Name}}"}, {"tag": f"nginx:1|{SOURCE.name}"}),
        ({"tag": "{{.ImageID}} {{.ImageFullID}}"}, {"tag": "0123456789ab sha256:0123456789abcdef"}),
        ({"tag": "{{.FullID}}"}, {"tag": SOURCE.task_id}),
    ],
)
def test_attributes_are_only_what_the_options_select(options, expected):
    driver = types.LogDriver(name="json-file", options=options)
    assert not list(unsupported_log_options(driver))
    assert attributes(driver, SOURCE) == expected


@pytest.mark.parametrize(
    ("option", "value"),
    [
        ("tag", "{{.Nmae}}"),
        ("tag", "{{.Name"),
        ("tag", '{{.Name | printf "%s"}}'),
        ("env-regex", "*_ID"),
        ("env-regex", "^[[:upper:]]+$"),
        ("labels-regex", r"^(\w+_?)+$"),
        ("labels-regex", "a{99999999999999999999}"),
    ],
)
def test_unsupported_value_is_explained_but_not_quoted(option, value):
    (message,) = unsupported_log_options(types.LogDriver(options={option: value}))
    assert repr(option) in message
    assert value not in message.replace("{{.Name}}", "")


def test_encoded_attributes_fit_in_one_field_of_a_record():
    values = {"a b": 'c \\ "d"\n\t é'}
    assert (text := encode_attributes(values)).split() == [text]
    assert json.loads(text) == values
    with pytest.raises(FailedPrecondition, match="select fewer or shorter values"):
        encode_attributes({"X": "x" * MAX_ATTRIBUTES_BYTES})
