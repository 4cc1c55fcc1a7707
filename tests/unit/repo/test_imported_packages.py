"""Every package that the product imports is a dependency or an extra, not just a test dependency."""

import re
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

ROOT = Path(__file__).parents[3]
IMPORTS = re.compile(r"^ *(?:from|import) (\w+)", re.MULTILINE)


def test_every_imported_package_is_a_declared_dependency() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    declared = {re.split(r"[\[<=>]", each)[0] for group in groups for each in group}
    texts = (path.read_text() for path in ROOT.glob("*/swarmnet/**/*.py") if "_pb2" not in path.name)
    imported = {name for text in texts for name in IMPORTS.findall(text)} - sys.stdlib_module_names
    owners = {
        name: {each.lower().replace("_", "-") for each in distributions}
        for name, distributions in packages_distributions().items()
        if name in imported
    }
    assert owners.keys() >= {"grpc", "click", "aiohttp"}
    assert {name for name, found in owners.items() if name != "swarmnet" and not found & declared} == set()
