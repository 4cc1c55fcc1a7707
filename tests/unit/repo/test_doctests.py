"""The examples in the product's docstrings."""

import doctest
from importlib import import_module

import pytest
from tests.unit.repo.test_layout import ROOT, ROOTS

MODULES = sorted(
    ".".join(file.relative_to(ROOT / root).with_suffix("").parts).removesuffix(".__init__")
    for root in ROOTS
    for file in (ROOT / root / "swarmnet").rglob("*.py")
    if b">>> " in file.read_bytes()
)


@pytest.mark.parametrize("module", MODULES)
def test_examples_give_the_results_that_they_show(module: str) -> None:
    result = doctest.testmod(import_module(module), verbose=False)
    assert result.attempted > 0
    assert result.failed == 0
