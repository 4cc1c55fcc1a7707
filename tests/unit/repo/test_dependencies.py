"""The lower bounds of the dependencies in pyproject.toml."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).parents[3]
STUBS = ROOT / "proto/swarmnet/api/v1"


def lower_bounds() -> dict[str, Version]:
    """Return the lowest allowed version of each dependency, by name."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return {
        requirement.name: Version(bound.version)
        for requirement in map(Requirement, project["dependencies"])
        for bound in requirement.specifier
        if bound.operator in {">=", "=="}
    }


@pytest.mark.parametrize(
    ("name", "files", "pattern"),
    [
        ("protobuf", "*_pb2.py", r"# Protobuf Python Version: (\S+)"),
        ("grpcio", "*_pb2_grpc.py", r"GRPC_GENERATED_VERSION = '(\S+)'"),
    ],
)
def test_lower_bounds_satisfy_the_generated_stubs(name: str, files: str, pattern: str) -> None:
    required = [re.search(pattern, path.read_text()) for path in STUBS.glob(files)]

    assert required
    assert all(found is not None for found in required)
    assert lower_bounds()[name] >= max(Version(found[1]) for found in required if found is not None)


def test_all_grpcio_packages_have_the_same_lower_bound() -> None:
    bounds = lower_bounds()

    assert {bounds[name] for name in bounds if name.startswith("grpcio-")} == {bounds["grpcio"]}
